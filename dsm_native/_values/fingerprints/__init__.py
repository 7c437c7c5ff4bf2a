"""Fingerprints: the identity of the code and the data behind a stored result.

- `fingerprint` walks from a function to all that it reaches by name, and `paths` finds those parts.
- `bytecode`, `accesses`, `syntax` and `late_imports` read code, and `built_classes` reads models.
- `contents` and `buffers` say what an object consists of.
- `changes` notices later changes, and distinguishes those of a stored function itself.
- `program` distinguishes the program from its libraries, and `old_code` loaded code from its files.
"""
