"""`freeze` and `thaw`. The containers themselves are in `_native/frozen`."""
