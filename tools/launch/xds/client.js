// The client of grpcio_client.py with Node's gRPC: `node client.js TARGET PAUSE_MS`.
"use strict";
const readline = require("node:readline");
const grpc = require("@grpc/grpc-js");
require("@grpc/grpc-js-xds").register();
const { loadXxhashApi } = require("@grpc/grpc-js-xds/build/src/xxhash");

const client = new grpc.Client(process.argv[2], grpc.credentials.createInsecure());
const same = (bytes) => bytes;
let tally = { served: {}, failed: [] };

function call() {
  return new Promise((done) => {
    const deadline = Date.now() + 20000;
    const path = "/echo.EchoService/Echo";
    client.makeUnaryRequest(path, same, same, Buffer.alloc(0), { deadline }, (error, reply) => {
      if (error) {
        tally.failed.push(error.message);
      } else {
        const server = reply.subarray(2).toString();
        tally.served[server] = (tally.served[server] ?? 0) + 1;
      }
      done();
    });
  });
}

async function keepCalling() {
  for (;;) {
    await call();
    await new Promise((done) => setTimeout(done, Number(process.argv[3])));
  }
}

async function main() {
  // grpc-js-xds 1.14 loads its hash function when the first list arrives, and a second list can
  // overtake that one meanwhile.
  await loadXxhashApi();
  keepCalling();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    let left = Number(line);
    const caller = async () => {
      while (left-- > 0) await call();
    };
    await Promise.all(Array.from({ length: 32 }, caller));
    console.log(JSON.stringify(tally));
    tally = { served: {}, failed: [] };
  }
  process.exit(0);
}

main();
