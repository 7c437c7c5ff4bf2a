from typing import Any, final

arrived: list[Hold]
borrowed: list[Hold]

@final
class Hold:
    claim: Any

def reduce_argument(lent: list[Hold], hold: Hold) -> tuple[Any, ...]: ...
def reduce_result(hold: Hold) -> tuple[Any, ...]: ...
