"""The tests of the Django shop. Run them with `python -m django test --settings settings`."""

from datetime import timedelta

import shop
from django.test import SimpleTestCase

from ostraka.testing import ClusterMixin, run_jobs


class ShopTests(ClusterMixin, SimpleTestCase):
    def order(self, name, quantity):
        return self.client.put(f"/orders/{name}", {"item": "tea", "quantity": quantity}, "application/json")

    def test_a_repeated_order_is_shipped_once(self):
        assert [self.order(17, 2).status_code for _ in range(2)] == [200, 200]
        assert run_jobs(shop.shipments, shop.ship) == 1
        assert self.ostraka_client.get("shipped/tea").text == "2"

    def test_the_configuration_limits_the_quantity(self):
        self.ostraka_client.put("config/quantity-max", "5")
        shop.config.sync()
        assert self.order(18, 6).status_code == 422

    def test_only_one_process_writes_the_report(self):
        with self.ostraka_client.lock("report"):
            assert self.client.post("/report").status_code == 409

    def test_the_report_expires_after_a_day(self):
        assert self.client.post("/report").json() == {"total": 0}
        self.ostraka_cluster.advance_time(timedelta(days=1))
        assert self.ostraka_client.get("report") is None
