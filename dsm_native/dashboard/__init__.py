"""A live page about a cluster; `server` serves it, `history` looks, `stream` and `page` draw."""
