"""The key of a run. All who have it derive the same certificate, and accept no other."""

from __future__ import annotations

import base64
import datetime
import hmac
import os
import re
import secrets
import ssl
import tempfile
from pathlib import Path

from thinwire.network.tls.tickets import derive

KEY_VARIABLE = "THINWIRE_KEY"
TOKEN_VARIABLE = "THINWIRE_RELAY_TOKEN"
_LETTERS = 24  # of five bits each
_DISTINCT = 10  # letters at least; a random key has fewer once in millions


class Key:
    """A new key, or the one in ``text``; raises ValueError if that is none.

    Attributes:
        secret: The secret with which tickets are signed.
        run: The name under which a relay knows the run.
        relay_secret: The secret with which tickets for a relay are signed.
    """

    def __init__(self, text: str | None = None) -> None:
        while text is None:
            text = base64.b32encode(secrets.token_bytes(5 * _LETTERS // 8)).decode()
            text = None if is_weak(text) else text
        self.text = re.sub(r"""[\s'"-]""", "", text).lower()
        if not re.fullmatch(f"[a-z2-7]{{{_LETTERS}}}", self.text):
            raise ValueError(f"a key has {_LETTERS} letters and digits, as thinwire start shows it")
        self.secret, self.run, self.relay_secret = (
            derive(self.text.encode(), purpose) for purpose in (b"ticket", b"run", b"relay")
        )
        with tempfile.TemporaryDirectory() as private:  # ssl reads keys from files only
            (file := Path(private, "key.pem")).write_bytes(self._certificate())
            self.caller = _context(ssl.PROTOCOL_TLS_CLIENT, file)
            self.answerer = _context(ssl.PROTOCOL_TLS_SERVER, file)
        self.answerer.num_tickets = 0

    def _certificate(self) -> bytes:
        from cryptography import x509
        from cryptography.hazmat.primitives import serialization as forms
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        secret = Ed25519PrivateKey.from_private_bytes(
            hmac.digest(self.text.encode(), b"tls", "sha256")
        )
        name = x509.Name.from_rfc4514_string("CN=thinwire")
        always = datetime.datetime(1960, 1, 1), datetime.datetime(9999, 1, 1)  # clocks may be wrong
        signed = x509.CertificateBuilder(name, name, secret.public_key(), 1, *always).sign(
            secret, None
        )
        return signed.public_bytes(forms.Encoding.PEM) + secret.private_bytes(
            forms.Encoding.PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption()
        )


def read_env_token() -> str:
    """Return the relay's token in the environment, or "" if there is none."""
    return os.environ.get(TOKEN_VARIABLE, "").strip().strip("'\"")


def is_weak(text: str) -> bool:
    """Return whether a key or a token has few different characters, or repeats itself."""
    pieces = [text[start : start + 4] for start in range(len(text) - 3)]
    return len({*text}) < _DISTINCT or len({*pieces}) < 0.75 * len(pieces)


def _context(side: int, file: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
    context.load_cert_chain(file)
    context.load_verify_locations(file)
    return context
