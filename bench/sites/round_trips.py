"""Compares the duration of single operations with etcd, in round trips of an emulated link. Needs root.

The leaders are at one site. A client calls from that site, and then from another one. Nothing conflicts.
"""

from functools import partial

from bench import comparison
from bench.comparison import Sample
from bench.options import amount
from bench.sites import clusters, operations
from bench.sites.clusters import Cluster
from bench.sites.network import HOME, SITES, Link

PLACES = {"leaders' site": HOME, "another site": SITES[1]}


def measure(link: Link, site: int, cluster: Cluster) -> Sample:
    """Return the duration of each operation divided by the round trip."""
    with cluster.client(site, operations.__name__) as client:
        return {name: 1000 * seconds / link.round_trip_ms for name, seconds in client.receive().items()}


def main() -> None:
    parser = comparison.parser("sites.round_trips", __doc__, rounds=1)
    parser.add_argument("--round-trip-ms", type=amount, default=40.0, help="(default: %(default)g)")
    clusters.add_options(parser)
    options = parser.parse_args()

    link = Link(options.round_trip_ms)
    with clusters.running(link, options) as sides:
        loads = {
            place: comparison.alternate(place, sides, partial(measure, link, site), options.rounds)
            for place, site in PLACES.items()
        }
    comparison.publish(options, loads, clusters.versions(options))


if __name__ == "__main__":
    main()
