"""The check of the names that C uses reports each one that Python lacks, and then fails."""

import pytest

from libevrpc.protocols.events import Reply
from tools.checks import native_names


@pytest.mark.parametrize(
    ("statement", "fault"),
    [
        ("GET(GET(request, head), name);", ""),
        ("DO(respond, self->owner, GET(request, head));", ""),
        ("/* GET(request, gone) */", ""),
        ("GET(GET(request, head), payload);", "Head has no slot payload"),
        ("IS(request, service);", "Request has no slot service"),  # it is a property
        ("INCREMENT(self->host, gone);", "CallHost has no slot gone"),
        ("CALL(gone, SELF);", "CallTable has no attribute gone"),
        ("DO(gone, poller->jobs);", "deque has no attribute gone"),
        ("ATTRIBUTE(self->transport, gone);", "Transport has no attribute gone"),
        ("GET(stranger, name);", "`stranger` is unknown"),
        ('CONSTANT("net.pieces", GONE);', "net.pieces:GONE does not exist"),
        ('CONSTANT("net.gone", LONG_BYTES);', "net.gone:LONG_BYTES does not exist"),
        ('constant("ssl", SITE(Gone));', "ssl:Gone does not exist"),
        ('PyImport_ImportModule("gone");', "gone: does not exist"),
    ],
)
def test_a_wrong_name_in_c_is_reported(tmp_path, monkeypatch, capsys, statement, fault):
    (tmp_path / "server.c").write_text(f"static void step(Table *self) {{\n  {statement}\n}}\n")
    monkeypatch.setattr(native_names, "SOURCES", tmp_path)
    assert native_names.main() == bool(fault)
    printed = capsys.readouterr().out
    assert fault in printed
    assert printed.startswith("server.c:2: ") == bool(fault)


@pytest.mark.slow
def test_a_rename_in_python_is_reported_although_another_class_has_the_name(monkeypatch, capsys):
    assert native_names.main() == 0
    monkeypatch.delattr(Reply, "attachment")
    assert native_names.main() == 1
    assert "Reply has no slot attachment" in capsys.readouterr().out
