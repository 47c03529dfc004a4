-- Stored values in format 1, as SQLite dumps them. Never change this file.
-- The service shop.Carts has the fence 7 in the slots 1 and 2. Its unnamed PerKey has a cart for the
-- key "ann", and its PerKey "visits" has a number for a key of two bytes that are no text.
BEGIN TRANSACTION;
CREATE TABLE libevrpc_fences (
    service TEXT, slot INTEGER, fence INTEGER NOT NULL, run INTEGER NOT NULL,
    PRIMARY KEY (service, slot)) WITHOUT ROWID;
INSERT INTO "libevrpc_fences" VALUES('shop.Carts',1,7,1799515255121993001);
INSERT INTO "libevrpc_fences" VALUES('shop.Carts',2,7,1799515255121993001);
CREATE TABLE libevrpc_store (version INTEGER PRIMARY KEY, id TEXT NOT NULL);
INSERT INTO "libevrpc_store" VALUES(1,'975e5633ad4e9937f66aaff07ee5a701');
CREATE TABLE libevrpc_values (
    service TEXT NOT NULL, name TEXT NOT NULL, key BLOB NOT NULL, value TEXT NOT NULL,
    PRIMARY KEY (service, name, key));
INSERT INTO "libevrpc_values" VALUES('shop.Carts','',X'616E6E','{"items":["thé"],"coupon":null}');
INSERT INTO "libevrpc_values" VALUES('shop.Carts','visits',X'00FF','3');
COMMIT;
