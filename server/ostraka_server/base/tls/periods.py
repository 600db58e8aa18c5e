"""The validity period of a certificate or a token, and when its end deserves a warning."""

from typing import Final, NamedTuple

from ostraka._util.phrases import duration

WARNING_S: Final = 7 * 86_400
CA_WARNING_S: Final = 30 * 86_400
"""Replacing a CA takes longer than renewing a certificate, because every client has to trust the new one first."""
WARNING_SHARE: Final = 0.25
"""Only this last share of a lifetime causes a warning. A short-lived certificate would otherwise always have one."""


class Validity(NamedTuple):
    """The period in which a certificate or a token is valid, in seconds since 1970."""

    start: float
    end: float
    subject: str = ""
    warning_s: float = WARNING_S

    def is_ending(self, now: float) -> bool:
        """Return whether less than `warning_s` and less than `WARNING_SHARE` of the period remain."""
        return self.end - now < min(self.warning_s, WARNING_SHARE * (self.end - self.start))

    def phrase(self, now: float) -> str:
        """Return "has expired", or a phrase such as "expires in 5 d"."""
        return f"expires in {duration(int(self.end - now))}" if self.end > now else "has expired"
