"""A live web page about a cluster: `history` samples, `page` and `stream` draw, `server` serves."""
