"""The build corrects Cython's output where that is unsafe without the GIL."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_get_of_a_dict_borrows_no_reference_without_the_gil():
    source = ROOT / "dsm_native/_native/values/codec.c"
    start = r"__Pyx_PyDict_GetItemDefault\([^()]*\) \{\n#ifdef Py_GIL_DISABLED\n(.*?)#endif"
    (body,) = re.findall(start, source.read_text(), re.S)
    assert "return PyDict_GetItemRef(" in body
