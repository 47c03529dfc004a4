"""Settings: their kinds and rules, and the arguments, variables and files that set them.

Each kind has its own module, so that a program loads only those that it uses. That module has the
name, default, purpose and range of each setting. `loading.py` finds the values.

Settings are checked when the object is made, and never change afterwards. Units are part of the
names: `_s` seconds, `_bytes` bytes, `_percent` percent. tools/generate/settings.py writes the typed
keywords, config/*.ini and docs/reference/configuration.md from the kinds that `kinds.py` lists.
"""
