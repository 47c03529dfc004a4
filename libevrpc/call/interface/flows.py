"""`Flow`: follows the values that one version of a service sends into the types of another.

A pair of types passes only if they are the same, or if a rule here knows that each value arrives.
"""

import json
from collections import deque
from typing import Any, NamedTuple

from msgspec import UNSET

from libevrpc.call.interface.defaults import are_equal
from libevrpc.call.interface.findings import Finding, Problem, Verdict
from libevrpc.call.interface.format import (
    FACTORY,
    ONLY_IN_RESULTS,
    UNSTATED,
    Class,
    Field,
    Position,
    Service,
    Type,
)
from libevrpc.call.interface.limits import effective, keeps_to
from libevrpc.call.interface.unions import partner_of
from libevrpc.call.interface.versions import (
    are_same,
    class_of,
    json_type_of,
    members_of,
    plain_class,
    read_fields,
    sent_fields,
    shown,
    values_of,
    without_type,
)

_SAME_IN_BOTH = ("None", "bool", "int", "float", "str", "bytes", "UUID", "Decimal", "Path", "any")
_TIMES = ("datetime", "date", "time", "timedelta")
_ALWAYS_TEXT = ("str", "UUID", "Decimal", "Path")
_PLAIN = ("None", "bool", "int", "float", "str", "literal")
"""The values of these kinds arrive under `Any` as they were sent."""
_MAY_CONVERT = {
    "bool": ("int", "float"),
    "int": ("Decimal", "timedelta", "datetime", "time"),
    "float": ("Decimal", "timedelta", "datetime", "time"),
    "array": ("ndarray",),
}
"""The kinds that some library makes of another one of JSON's types."""


class Where(NamedTuple):
    """The `method` and the `field` of a finding."""

    method: str
    field: str


class Flow:
    """The requests or the results between two versions of a service.

    Args:
        clients_are_old: the clients have the old version, and the servers the new one. Otherwise,
            all problems end once the servers have been upgraded.

    Attributes:
        unshared: the fields that only the new version of a class has, with their first methods.
    """

    def __init__(
        self, old: Service, new: Service, position: Position, *, clients_are_old: bool
    ) -> None:
        self.findings: list[Finding] = []
        self.unshared: dict[str, str] = {}
        self._position = position
        self._clients_are_old = clients_are_old
        self._sender_is_old = clients_are_old == (position == "requests")
        self._sender, self._receiver = (old, new) if self._sender_is_old else (new, old)
        ends = ("old clients", "new servers") if clients_are_old else ("new clients", "old servers")
        self._senders, self._receivers = ends if position == "requests" else ends[::-1]
        # Pairs of classes wait here, since a long chain would exceed the limit of recursion.
        self._waiting: deque[tuple[Class, Class, Where]] = deque()
        self._seen: set[tuple[str, str]] = set()

    def follow(self, old: Type, new: Type, where: Where) -> None:
        """Compare the two versions of a type, and all classes in it."""
        self._compare(*((old, new) if self._sender_is_old else (new, old)), where)
        self._finish()

    def follow_fields(self, old: Class, new: Class, where: Where) -> None:
        """Do `follow` for the fields of an exception, or for parameters if no field is named."""
        self._compare_classes(*((old, new) if self._sender_is_old else (new, old)), where)
        self._finish()

    def _finish(self) -> None:
        while self._waiting:
            self._compare_classes(*self._waiting.popleft())

    def _report(self, problem: Problem, where: Where, sent: str = "", read: str = "") -> None:
        verdict, text, remedy = problem.value
        if not self._clients_are_old:
            if verdict is Verdict.NOTE:
                return
            verdict, remedy = Verdict.SERVERS_FIRST, ""
        text = text.format(senders=self._senders, receivers=self._receivers, sent=sent, read=read)
        self.findings.append(Finding(verdict, self._sender.name, *where, text, remedy))

    def _are_same(self, sent: list[Type], read: list[Type]) -> bool:
        pairs = list(zip(sent, read, strict=False))
        return len(sent) == len(read) and are_same(self._sender, self._receiver, pairs)

    # -- unions -------------------------------------------------------------------------

    def _compare(self, sent: Type, read: Type, where: Where) -> None:
        """Find the member of `read` that gets each member of `sent`, and compare the two."""
        for member in members_of(sent):
            options = self._options_for(member, self._receiver, read)
            alike = self._options_for(member, self._sender, sent)
            if len(options) > 1:
                options = self._with_tags_of(member, options, is_in_union=len(alike) > 1)
            elif options and _is_other_member(member, options[0], alike):  # noqa: SIM102
                if self._with_tags_of(member, options, is_in_union=True):  # No tag refuses it.
                    self._report(Problem.AMBIGUOUS, where, read=shown(read))
            if len(options) == 1:
                self._compare_members(member, options[0], where)
            elif options:
                if not self._follow_untagged(member, alike, options, where):
                    self._report(Problem.AMBIGUOUS, where, read=shown(read))
            else:
                json_type = json_type_of(self._sender, member)
                kinds = {each.kind for each in members_of(read)}
                may_fit = not json_type or kinds.intersection(_MAY_CONVERT.get(json_type, ()))
                problem = Problem.MAY_NOT_FIT if may_fit else Problem.OTHER_TYPE
                self._report(problem, where, shown(member), shown(read))

    def _follow_untagged(
        self, member: Type, alike: list[Type], options: list[Type], where: Where
    ) -> bool:
        """Compare a member with the option that gets it; return False if that is not known."""
        names = {each.name for each in options}
        # A result names the class of such a member (encoding/typed/models/members.py).
        if self._position == "results" and member.name not in names:
            return False
        if self._are_same(alike, options):
            return True
        # The form of an opaque member may depend on the others.
        if not json_type_of(self._sender, member):
            return False
        ends = (self._sender, alike), (self._receiver, options)
        partner = partner_of(member, *ends, self._position)
        if partner is None or self._lacks_tag(member, partner, options, len(alike) > 1):
            return False
        self._compare_members(member, partner, where)
        is_renamed = member.name not in names and not _is_other_member(member, partner, alike)
        return partner.name == member.name or is_renamed

    def _lacks_tag(self, member: Type, partner: Type, options: list[Type], in_union: bool) -> bool:
        """Return True if a tag is not sent that a discriminator, which is not described, needs."""
        own = self._sent_tags(member, in_union)
        tags = self._read_tags(partner)
        others = [self._read_tags(each) for each in options if each is not partner]
        unsent = (key for key in tags if tags[key] and key not in own)
        return any(e.get(key) and not e[key] & tags[key] for key in unsent for e in others)

    def _options_for(self, member: Type, service: Service, whole: Type) -> list[Type]:
        """Return the members of a type that may take the values of a sent one, by JSON's types."""
        wanted = json_type_of(self._sender, member)
        known = [(json_type_of(service, each), each) for each in members_of(whole)]
        present = {json_type for json_type, _ in known}
        if wanted == "None" and wanted in present:
            return [each for json_type, each in known if json_type == wanted]
        if not wanted:
            return [each for json_type, each in known if json_type != "None"]
        if wanted == "int" and wanted not in present:
            wanted = "float"
        return [each for json_type, each in known if json_type in (wanted, "")]

    def _sent_tags(self, member: Type, is_in_union: bool) -> dict[str, set[str]]:
        own = {}
        for key, field in sent_fields(plain_class(self._sender, member), self._position).items():
            is_needed = is_in_union and _is_tag(field) and _is_compared(field)  # even if unset
            if is_needed or self._position not in field.left_out_of:
                own[key] = _texts_of(self._sender, field)
        return own

    def _read_tags(self, option: Type) -> dict[str, set[str]]:
        fields = read_fields(plain_class(self._receiver, option), self._position)
        return {keys[0]: _texts_of(self._receiver, field) for field, keys in fields}

    def _with_tags_of(self, member: Type, options: list[Type], *, is_in_union: bool) -> list[Type]:
        """Keep those of several classes that allow the tags of a sent one, if tags decide."""
        own, tags = self._sent_tags(member, is_in_union), list(map(self._read_tags, options))
        deciding = []
        for key in tags[0]:
            values = [each.get(key, set()) for each in tags]
            if all(values) and len(set().union(*values)) == sum(map(len, values)):
                deciding.append(key)
        if not (deciding and all(map(own.get, deciding))):
            return options
        pairs = zip(options, tags, strict=True)
        return [option for option, each in pairs if all(own[key] & each[key] for key in deciding)]

    # -- types that are no unions -------------------------------------------------------

    def _compare_members(self, sent: Type, read: Type, where: Where) -> None:
        texts = shown(sent), shown(read)
        is_hidden = any(
            each.kind != "any" and not json_type_of(service, each)
            for service, each in ((self._sender, sent), (self._receiver, read))
        )
        if is_hidden:
            if not self._are_same([sent], [read]):
                self._report(Problem.HIDDEN_FORM, where, *texts)
            return
        self._compare_rules(sent, read, where)
        if sent.kind == read.kind and sent.by_pydantic != read.by_pydantic:
            is_certain = sent.kind == "bytes" or (sent.by_pydantic and sent.kind != "any")
            self._report(
                Problem.OTHER_FORM if is_certain else Problem.MAYBE_OTHER_FORM, where, *texts
            )
        elif class_of(self._sender, sent):
            self._compare_fields_with(sent, read, where)
        elif values_of(self._sender, sent) and values_of(self._receiver, read):
            self._compare_values(sent, read, where)
        elif problem := self._problem_of_kinds(sent, read):
            self._report(problem, where, *texts)
        else:
            for own, other in zip(sent.parts, read.parts, strict=False):
                self._compare(own, other, where)

    def _problem_of_kinds(self, sent: Type, read: Type) -> Problem | None:
        """Judge a pair of scalars, arrays of NumPy or containers, without the parts of those."""
        kind = json_type_of(self._sender, sent) if values_of(self._sender, sent) else sent.kind
        match kind, read.kind:
            case "ndarray", "ndarray":
                fits = not read.values or (
                    sent.values and all(v in read.values for v in sent.values)
                )
                return None if fits else Problem.OTHER_TYPE if sent.values else Problem.MAY_NOT_FIT
            case "dict", "dict":  # Each format has its own way to turn other keys into text.
                keys = sent.parts[0], read.parts[0]
                types = json_type_of(self._sender, keys[0]), json_type_of(self._receiver, keys[1])
                is_alike = types[0] == types[1] != "" or self._are_same([keys[0]], [keys[1]])
                return None if is_alike else Problem.MAY_NOT_FIT
            case "list", "set":
                return Problem.LOSES_ITEMS
            case ("list" | "set", "list") | ("set", "set"):
                return None
            case "int", "float":
                return Problem.ROUNDED
            case _, "str" if kind in _ALWAYS_TEXT:
                return None
            case _, "any" if sent.kind in _PLAIN:
                return None
            case _ if kind == read.kind and kind in (*_SAME_IN_BOTH, *_TIMES):
                return None
            case _ if "bytes" in (kind, read.kind) and "any" not in (kind, read.kind):
                return (
                    Problem.MAY_NOT_FIT
                    if sent.by_pydantic or read.by_pydantic
                    else Problem.OTHER_TYPE
                )
            case _:
                return Problem.MAY_NOT_FIT

    def _compare_rules(self, sent: Type | Class, read: Type | Class, where: Where) -> None:
        limits = effective(sent.limits), effective(read.limits)
        if not keeps_to(*limits):
            self._report(Problem.OTHER_LIMITS, where, *map(_limits, limits))
        idle = {ONLY_IN_RESULTS} if self._position == "results" else set()
        codes = [[name for name in each.code if name not in idle] for each in (sent, read)]
        if codes[0] != codes[1]:
            texts = (", ".join(each) or "no code" for each in codes)
            self._report(Problem.OTHER_CODE, where, *texts)

    def _compare_values(self, sent: Type, read: Type, where: Where) -> None:
        """Compare two types that list their values: enums and literals."""
        own, other = values_of(self._sender, sent), values_of(self._receiver, read)
        known: dict[str, list[str]] = {}
        for name, value in other.items():
            known.setdefault(json.dumps(value), []).append(name)
        is_resized_enum = sent.kind == read.kind == "enum" and len(own) != len(other)
        unknown = []
        for name, value in own.items():
            label = f"{sent.name}.{name}" if sent.name else name
            names = known.get(json.dumps(value))
            if names is None:
                unknown.append(label)
            elif name not in names and (name in other or own.get(names[0], value) != value):
                self._report(Problem.SWAPPED, where, label, f"{read.name}.{names[0]}")
            elif name not in names and type(value) is int and is_resized_enum:
                # A number alone does not show whether its member was renamed or replaced.
                self._report(Problem.RENUMBERED, where, label, f"{read.name}.{names[0]}")
        sending, reading = self._sender.enums.get(sent.name), self._receiver.enums.get(read.name)
        if sending and sending.is_flag and not (reading and reading.is_flag):
            unknown.append(f"combinations of {sent.name}")
        if not unknown:
            return
        problem = Problem.UNKNOWN_RESULT_VALUE
        if reading and reading.fallback and self._clients_are_old and not self._sender_is_old:
            has_lost_values = known.keys() - set(map(json.dumps, own.values()))
            problem = Problem.REPLACED if has_lost_values else Problem.FALLBACK
        elif reading and (reading.is_flag or (reading.has_missing and not reading.fallback)):
            problem = Problem.LEFT_TO_MISSING
        elif self._position == "requests":
            problem = Problem.UNKNOWN_REQUEST_VALUE
        fallback = f"{read.name}.{reading.fallback}" if reading else ""
        self._report(problem, where, ", ".join(unknown), fallback)

    # -- classes ------------------------------------------------------------------------

    def _compare_fields_with(self, sent: Type, read: Type, where: Where) -> None:
        """Compare a class or a tuple with the type that gets it."""
        own, other = class_of(self._sender, sent), class_of(self._receiver, read)
        assert own is not None
        if other is None and read.kind == "list":
            for field in own.fields:
                self._compare(field.type, read.parts[0], where)
        elif other is None:
            self._report(Problem.MAY_NOT_FIT, where, shown(sent), shown(read))
        elif not (sent.name and read.name):
            self._compare_classes(own, other, where)
        elif (sent.name, read.name) not in self._seen:
            self._seen.add((sent.name, read.name))
            name = read.name if self._sender_is_old else sent.name
            self._waiting.append((own, other, Where(where.method, name)))

    def _compare_classes(self, sent: Class, read: Class, where: Where) -> None:
        self._compare_rules(sent, read, where)
        is_lost = read.extra == "forbid" or self._position == "requests"
        if sent.extra == "allow" and read.extra != "allow" and is_lost:
            self._report(Problem.EXTRA_FIELDS, where)
        written = sent_fields(sent, self._position)
        ignored = dict(written)
        unfilled = []
        keys_of = {field.name: keys for field, keys in read_fields(read, self._position)}
        for field, keys in read_fields(read, self._position):
            key = next((each for each in keys if each in written), None)
            if key is None:
                is_unchanged = without_type(field) in map(without_type, sent.fields)
                if not (is_unchanged and field.role == "excluded"):
                    unfilled.append(field)
                continue
            ignored.pop(key, None)
            own = written[key]
            at = _within(where, field if self._sender_is_old else own, key)
            is_moved = key not in keys_of.get(own.name, (key,))
            is_moved |= any(each.name == field.name for each in written.values())
            if own.name and field.name and own.name != field.name and is_moved:
                self._report(Problem.SWAPPED, at, own.name, field.name)
            self._compare_defaults(own, field, at, is_parameter=not where.field)
            self._compare(own.type, field.type, at)
        self._report_unshared(ignored, unfilled, read, where)
        if self._position == "results" and self._clients_are_old:
            self._compare_computed(written, read, where)

    def _compare_defaults(self, sent: Field, read: Field, where: Where, is_parameter: bool) -> None:
        if without_type(sent) == without_type(read):
            return
        is_equal = are_equal(sent.default, read.default)
        texts = _default(sent), _default(read)
        if self._position in sent.left_out_of:
            # A new version that sends the field has another factory. An old one need not, since
            # descriptions that 0.5.0 has saved leave out no field with a factory.
            if sent.default == FACTORY and self._clients_are_old and not read.left_out_of:
                is_equal = False
            if read.required:
                self._report(Problem.MISSING_FIELD, where)
            elif not is_equal:
                problem = Problem.OTHER_DEFAULT
                if any(each.default in (FACTORY, UNSTATED) for each in (sent, read)):
                    problem = Problem.UNSTATED_DEFAULT
                elif _is_compared(sent) and not is_parameter:
                    problem = Problem.REFUSED_DEFAULT
                self._report(problem, where, *texts)
        elif self._position == "requests" and self._clients_are_old and not sent.required:
            if read.required:
                self._report(Problem.REQUIRED_OF_OTHERS, where)
            elif not is_equal:
                self._report(Problem.DEFAULT_OF_OTHERS, where, *texts)

    def _report_unshared(
        self, ignored: dict[str, Field], unfilled: list[Field], read: Class, where: Where
    ) -> None:
        """Report the fields that only the sender has, and those that only the receiver has."""
        if read.extra == "forbid":
            problem = Problem.REFUSED_FIELD if where.field else Problem.REFUSED_PARAMETER
            for key, field in ignored.items():
                self._report(problem, _within(where, field, key))
            ignored = {}
        for field in unfilled:
            if field.required:
                self._report(Problem.MISSING_FIELD, _within(where, field))
        # A constant such as a tag says nothing, and a proxy computes its own fields.
        lost = [each for each in ignored.values() if not _is_tag(each) and each.role != "computed"]
        defaulted = [each for each in unfilled if not (each.required or _is_tag(each))]
        defaulted = [each for each in defaulted if each.role != "excluded" or lost]
        old, new = (lost, defaulted) if self._sender_is_old else (defaulted, lost)
        for field in new:
            self.unshared[_within(where, field).field] = where.method
        if lost and defaulted:
            texts = (" and ".join(map(_named, fields)) for fields in (lost, defaulted))
            self._report(Problem.RENAMED, _within(where, old[0]), *texts)
        elif self._position == "requests":
            for field in lost:
                self._report(Problem.IGNORED, _within(where, field))
        elif self._clients_are_old:
            for field in defaulted:
                self._report(Problem.UNFILLED, _within(where, field))

    def _compare_computed(self, written: dict[str, Field], read: Class, where: Where) -> None:
        """Compare the computed fields of the old version for the callers that have no proxy."""
        for field in read.fields:
            if field.role == "computed" and read.extra == "ignore":
                if own := written.get(field.alias or field.name):
                    self._compare(own.type, field.type, _within(where, field))
                else:
                    self._report(Problem.NOT_COMPUTED, _within(where, field))


def _within(where: Where, field: Field, key: str = "") -> Where:
    """Return the place of a field; an item of a tuple has only its index as `key`."""
    step = f".{field.name}" if field.name else f"[{key}]"
    return Where(where.method, (where.field + step).removeprefix("."))


def _is_other_member(member: Type, read: Type, alike: list[Type]) -> bool:
    """Return True if a class arrives as one that the sender's union has beside it."""
    return read.kind == "class" and any(each.name == read.name != member.name for each in alike)


def _named(field: Field) -> str:
    """Return the name of a field, with the keys that stand for it in messages."""
    keys = dict.fromkeys((field.alias or field.name, *field.reads))
    return field.name if [*keys] == [field.name] else f"{field.name} (key {' or '.join(keys)})"


def _is_tag(field: Field) -> bool:
    """Return True for a field that has the same value in all objects, and is never absent."""
    values = field.type.values if field.type.kind == "literal" else ()
    return len(values) == 1 and (field.required or field.default == values[0])


def _is_compared(field: Field) -> bool:
    """Return True for a model's field whose default a server compares with that of a proxy."""
    return field.left_out_of == ("requests",) and not field.role


def _texts_of(service: Service, field: Field) -> set[str]:
    """Return the values of a field that is an enum or a `Literal`, as JSON."""
    return set(map(json.dumps, values_of(service, field.type).values()))


def _default(field: Field) -> str:
    return "(no value)" if field.default is UNSET else json.dumps(field.default, ensure_ascii=False)


def _limits(limits: dict[str, Any]) -> str:
    return (
        ", ".join(f"{name}={json.dumps(each)}" for name, each in limits.items()) or "no constraint"
    )
