"""TLS settings and credentials for etcd, as given in the URL.

Files are read when a connection or a token is needed, so rotated certificates and passwords take
effect without a restart.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from dsm_native._native.parsing import as_choice, parse_path
from dsm_native.exceptions import UsageError

OPTIONS = ("tls", "cacert", "cert", "key", "password_file", "allow_pickle")
_FLAGS = ("true", "false")
PASSWORD_VARIABLE = "DSM_ETCD_PASSWORD"


class AccessDeniedError(UsageError):
    """A certificate, a password or a permission is missing or wrong. Retrying does not help."""


class PatientSocket(socket.socket):
    """A socket whose owner decides how long each of the reads of `http.client` may wait.

    Attributes:
        before_read: Can shorten the timeout, so that a slow reply does not outlast a deadline.
        keep_waiting: Returns whether a read continues after a timeout.
    """

    before_read: Callable[[], None] | None = None
    keep_waiting: Callable[[], bool] | None = None

    def recv_into(self, *arguments: Any, **keywords: Any) -> int:
        if self.before_read is not None:
            self.before_read()
        while True:
            try:
                return super().recv_into(*arguments, **keywords)
            except TimeoutError:
                if self.keep_waiting is None or not self.keep_waiting():
                    raise


class _TLSPatientSocket(PatientSocket, ssl.SSLSocket):
    """A `PatientSocket` over TLS."""


def remove_password(url: str) -> str:
    """Return a valid URL without its password. The user and the options remain."""
    return re.sub(r"^([^/]*//[^:/]*):[^/]*@", r"\1@", url)


class Access:
    """The user, the password and the TLS files of one etcd URL.

    Args:
        userinfo: "user" or "user:password", percent-encoded, or an empty string.
        query: The options after "?".

    Raises:
        UsageError: If an option is unknown, repeated, empty or contradicts another.
    """

    def __init__(self, userinfo: str = "", query: str = "") -> None:
        user, colon, password = userinfo.partition(":")
        self.user, self._password = unquote(user), unquote(password) if colon else None
        self._options: dict[str, str] = {}
        for option in filter(None, query.split("&")):
            name, _, value = option.partition("=")
            if name not in OPTIONS or name in self._options or not value:
                raise UsageError(
                    f"cannot use the etcd URL: option {name!r} is unknown, repeated or empty; "
                    f"the options are {', '.join(OPTIONS)}"
                )
            value = unquote(value)
            is_flag = name in ("tls", "allow_pickle")
            self._options[name] = as_choice(value, _FLAGS) if is_flag else parse_path(name, value)
        self._files = [self._options.get(name) for name in ("cacert", "cert", "key")]
        tls = self._options.get("tls", "true" if any(self._files) else "false")
        self.tls = tls == "true"
        allow_pickle = self._options.get("allow_pickle", "false")
        self.allow_pickle = allow_pickle == "true"
        for invalid, remedy in (
            (tls not in _FLAGS, "tls must be true or false"),
            (allow_pickle not in _FLAGS, "allow_pickle must be true or false"),
            (any(self._files) and not self.tls, "remove tls=false or the certificate files"),
            ("key" in self._options and "cert" not in self._options, "key needs cert"),
            (not user and (colon or "password_file" in self._options), "a password needs a user"),
            (colon and "password_file" in self._options, "give a password or password_file"),
        ):
            if invalid:
                raise UsageError(f"cannot use the etcd URL: {remedy}")
        self._loaded: tuple[list[int], ssl.SSLContext] | None = None

    def load_context(self) -> ssl.SSLContext:
        """Return the TLS context, which is rebuilt when one of its files has changed."""
        cacert, cert, key = self._files
        try:
            modified_times = [os.stat(path).st_mtime_ns for path in self._files if path]
            if self._loaded is None or self._loaded[0] != modified_times:
                context = ssl.create_default_context(cafile=cacert)
                # CAs from `openssl req -x509` lack extensions that Python 3.13 demands.
                context.verify_flags &= ~ssl.VERIFY_X509_STRICT
                context.sslsocket_class = _TLSPatientSocket
                if cert:
                    context.load_cert_chain(cert, key, password="")  # never prompt
                self._loaded = modified_times, context
        except (OSError, ValueError) as error:
            if self._loaded is None:  # otherwise a rotation may be half done
                raise AccessDeniedError(
                    f"cannot load the TLS files for etcd ({', '.join(filter(None, self._files))}): "
                    f"{error}; give readable PEM files and an unencrypted key"
                ) from error
        return self._loaded[1]

    def read_password(self) -> str:
        """Return the password from the URL, from `password_file` or from the environment."""
        if self._password is not None:
            return self._password
        try:
            if path := self._options.get("password_file"):
                return Path(path).read_text("utf-8-sig").rstrip("\r\n")
            return os.environ[PASSWORD_VARIABLE]
        except UnicodeError:
            raise AccessDeniedError(
                f"cannot log in to etcd as {self.user!r}: the encoding of {path} is not UTF-8; "
                "save the password as UTF-8"
            ) from None
        except (OSError, ValueError, KeyError) as error:
            cause = "no password is given" if isinstance(error, KeyError) else error
            raise AccessDeniedError(
                f"cannot log in to etcd as {self.user!r}: {cause}; set {PASSWORD_VARIABLE} or "
                f"add ?password_file=PATH to the URL"
            ) from None
