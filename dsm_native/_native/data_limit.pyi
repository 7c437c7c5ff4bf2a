from typing import final

CEILING_MARK: int

@final
class Exemption:
    def __new__(cls, length: int) -> Exemption: ...

def count_exempt_bytes() -> int: ...
def has_user_limit() -> bool: ...
