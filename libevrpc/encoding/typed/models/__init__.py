"""The parts of typed values that Pydantic reads and writes. Imported only where a hint needs it.

The exception is mark.py, which needs no Pydantic.
`Adapter` (adapter.py) is the entrance. It passes each job on:

    write an argument   arguments.py, which tries dumping.py and then fields.py; in edition 0.4 both
                        ask defaults.py, and in edition 0.2 own_json.py replaces the second
    read an argument    schemas.py, and unset.py for the fields that were not set
    write a result      results.py, with validation.py before the dump and subclasses.py and
                        members.py after it
    read a result       schemas.py, after moved_keys.py; members.py if it has marks
"""
