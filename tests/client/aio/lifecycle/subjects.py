"""The objects that keep running, behind one interface, so that a test can ask the same of each of them."""

from itertools import count
from pathlib import Path

from tests.client.aio.lifecycle.stage import TIMEOUT_S, Stage

KEY = "shop/key"


class Subject:
    """Starts one object, and checks what it does."""

    def __init__(self, stage: Stage, directory: Path | None = None) -> None:
        self.stage = stage
        self.directory = directory
        self.object = None
        self._values = map(str, count())

    def create(self, *, in_background: bool):
        """Make the call that creates the object. With asyncio, its result may have to be awaited."""
        raise NotImplementedError

    def start(self, *, in_background: bool = False) -> None:
        self.object = self.stage.call(self.create, in_background=in_background)

    def disturb(self) -> None:
        """Change the cluster, so that the object has to react."""
        self.stage.do(self.stage.cluster.put, KEY, next(self._values))

    def has_reacted(self) -> bool:
        """Return whether the object and the cluster agree."""
        raise NotImplementedError

    def works(self) -> bool:
        """Return whether the object has caught up, and also reacts to a further change."""
        if not self.has_reacted():
            return False
        self.disturb()
        self.stage.pass_time(2 * TIMEOUT_S)
        return self.has_reacted()

    def _stored(self) -> str | None:
        return self.stage.do(self.stage.cluster.get, KEY)


class CacheSubject(Subject):
    def create(self, *, in_background: bool):
        return self.stage.client.cache(prefix="shop/", start_in_background=in_background)

    def has_reacted(self) -> bool:
        return self.object.current and self.object.text(KEY) == self._stored()


class TypedCacheSubject(CacheSubject):
    def create(self, *, in_background: bool):
        return self.stage.client.typed(str, codec=(str.encode, bytes.decode)).cache(start_in_background=in_background)

    def has_reacted(self) -> bool:
        return self.object.current and self.object.get(KEY) == self._stored()


class SavedCacheSubject(TypedCacheSubject):
    def create(self, *, in_background: bool):
        view = self.stage.client.typed(str, codec=(str.encode, bytes.decode))
        return view.cache(start_in_background=in_background, fallback_file=self.directory / "settings.cache")


class SubscriptionSubject(Subject):
    def __init__(self, stage: Stage, directory: Path | None = None) -> None:
        super().__init__(stage, directory)
        self._seen = None

    def create(self, *, in_background: bool):
        return self.stage.client.on_change(prefix="shop/", initial=True, start_in_background=in_background)(self._see)

    def start(self, *, in_background: bool = False) -> None:
        super().start(in_background=in_background)
        if not in_background:
            self.stage.call(self.object.started)

    def _see(self, event) -> None:
        self._seen = event.text

    def has_reacted(self) -> bool:
        return self.object.error is None and self._seen == self._stored()


class RegistrationSubject(Subject):
    value = "address"

    def create(self, *, in_background: bool):
        return self.stage.client.register(KEY, self.value, ttl=6, start_in_background=in_background)

    def disturb(self) -> None:
        self.stage.do(self.stage.cluster.delete, KEY)

    def has_reacted(self) -> bool:
        return self.object.registered and self._stored() == self.value


SUBJECTS = {
    "cache": CacheSubject,
    "typed cache": TypedCacheSubject,
    "subscription": SubscriptionSubject,
    "registration": RegistrationSubject,
}
