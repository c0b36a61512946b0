"""The arguments, decisions and reports of scripts/bench-*."""

import io
import unittest
from contextlib import redirect_stderr
from pathlib import Path
from xml.etree import ElementTree

from bench import chart, comparison, etcd, failover, growth, names, proxies, replace, shop_costs
from bench.cluster import MeasuredCluster
from bench.http_load import Sample, parse_wrk
from bench.load import LoadResult
from launcher.node import Node
from launcher.processes import Failure, temporary_processes


def load_result(rate: float = 1000, **changes: float) -> LoadResult:
    """The result of one run of a load, at `rate` operations per second."""
    latencies = {"p50_ms": 1, "p99_ms": 8, "p999_ms": 9, "max_ms": 12}
    return (
        {"ops": 50, "ops_per_s": rate, "cpu_us": 100, "switches": 20, "errors": 0}
        | latencies
        | changes
    )


class Comparison(unittest.TestCase):
    def test_the_flags_for_nodes_may_look_like_our_own(self) -> None:
        args = etcd.parse("", ["--flag", "--audit-log=a b", "--flag", "--tls", "--seconds", "0.7"])
        self.assertEqual(
            (args.flag, args.tls, args.seconds), (["--audit-log=a b", "--tls"], False, "0.7")
        )

    def test_each_chosen_load_runs_once_and_in_the_order_of_the_table(self) -> None:
        args = etcd.parse("", ["--loads", "mixed", "--loads", "put, 1", "--loads", "1 client"])
        self.assertEqual(args.loads, ["put, 1 client", "put, 128", "mixed (10 % put), 128"])
        self.assertEqual(etcd.parse("", []).loads, list(etcd.LOADS))

    def test_the_independent_generator_gets_only_loads_that_it_can_send(self) -> None:
        args = etcd.parse("", ["--independent", "--loads", "put", "--loads", "lock"])
        self.assertEqual(
            args.loads,
            [comparison.PUT_AT_LEADER, "put, 1 client", "put, 32", "put, 128", "put, 512"],
        )

    def test_no_training_load_is_measured(self) -> None:
        self.assertFalse(set(etcd.TRAINING_LOADS) & set(etcd.LOADS.values()))

    def test_bad_arguments_are_named(self) -> None:
        for words in (
            ["--rounds", "0"],
            ["--seconds", "5s"],
            ["--loads", "nothing"],
            ["--flag"],
            # Abbreviations, here of --interleave, are not accepted.
            ["--inter"],
        ):
            with self.subTest(words), redirect_stderr(io.StringIO()) as printed:
                with self.assertRaisesRegex(SystemExit, "^2$"):
                    etcd.parse("", words)
                self.assertIn(words[-1], printed.getvalue().splitlines()[-1])

    def test_the_table_compares_medians_and_single_rounds(self) -> None:
        baseline = comparison.ClusterResults(
            {"put": [load_result(1000), load_result(2000, errors=2), load_result(6000, errors=1)]},
            memory_after_fill_mib=[10, 30, 90],
            memory_after_loads_mib=[40],
        )
        candidate = comparison.ClusterResults(
            {"put": [load_result(rate, cpu_us=25) for rate in (4000, 9000, 3000)]},
            memory_after_fill_mib=[5],
            memory_after_loads_mib=[6],
        )
        expected = """\
Medians of 3 rounds, etcd · Quorate:

| load | ops/s | ratio | p50 ms | p99 ms | CPU µs/op | ratio | switches/op |
| --- | --- | --- | --- | --- | --- | --- | --- |
| put | 2,000 · 4,000 | **2.00** (0.50–4.50) | 1.00 · 1.00 | 8.0 · 8.0 | 100 · 25 | \
**0.25** (0.25–0.25) | 20.0 · 20.0 |

Memory of the largest node in MiB: after 100,000 keys of 256 B 30 · 5, after all loads 40 · 6. \
Errors: 3 · 0."""
        self.assertEqual(comparison.table("etcd", baseline, candidate), expected)

    def test_only_the_lone_put_is_compared_with_the_floor(self) -> None:
        # The floor is the least that a replicated write can cost on the machine. The lone put is
        # the load in which a single client writes to the leader.
        candidate = comparison.ClusterResults(
            {
                "put": [load_result(1), load_result(1)],
                comparison.PUT_AT_LEADER: [load_result(500), load_result(1500)],
            }
        )
        expected = (
            "The floor: 2,500 ops/s, CPU 100 µs/op. A lone put at the leader reaches **0.40** "
            "(0.25–0.50) of that."
        )
        self.assertEqual(
            comparison.floor_summary([load_result(2000), load_result(3000)], candidate), expected
        )

    def test_the_chart_leaves_out_loads_with_a_fixed_rate(self) -> None:
        loads = [etcd.IDLE, "20 puts/s", etcd.LIGHT_LOAD, "put, 32"]
        self.assertEqual(etcd.saturating_loads(loads), ["put, 32"])

    def test_the_bars_of_the_chart_are_as_long_as_the_ratios(self) -> None:
        baseline = comparison.ClusterResults(
            {"a & b": [load_result(1000)], "<c>": [load_result(1000)], "failed": [load_result(0)]}
        )
        candidate = comparison.ClusterResults(
            {"a & b": [load_result(3000)], "<c>": [load_result(1000)], "failed": [load_result(1)]}
        )
        svg = ElementTree.fromstring(chart.chart("etcd", baseline, candidate, [*baseline.loads]))
        _background, longer, shorter = (bar.get("width", "") for bar in svg.iterfind("{*}rect"))
        self.assertEqual(int(longer), 3 * int(shorter))
        self.assertEqual(
            [text.text for text in svg.iterfind("{*}text")][-4:],
            ["a & b", "3.0 ×", "<c>", "1.0 ×"],
        )

    def test_there_is_no_ratio_to_zero(self) -> None:
        self.assertEqual(comparison.format_ratio([0, 0, 1], [1, 1, 1]), "–")
        self.assertEqual(comparison.format_ratio([0, 2, 4], [1, 1, 1]), "**0.50** (0.25–0.50)")


class Leader(unittest.TestCase):
    def test_a_node_that_does_not_answer_is_no_leader(self) -> None:
        processes = self.enterContext(temporary_processes("test"))
        node = Node.on_free_ports("n1", processes)
        cluster = MeasuredCluster(processes, [], [node], client=Path("false"))
        self.assertFalse(cluster.is_leader(node))


# A gap is the pause of writes after a leader was killed.
class Failover(unittest.TestCase):
    def test_the_median_is_a_gap_that_was_measured(self) -> None:
        self.assertEqual(
            failover.summary([1000.2, 90, 300, 210.6]), "4 kills: gap p50 211 ms, max 1000 ms"
        )


class Growth(unittest.TestCase):
    def test_keys_grow_tenfold_up_to_the_limit(self) -> None:
        self.assertEqual(growth.key_counts(1_000_000), [10_000, 100_000, 1_000_000])
        self.assertEqual(growth.key_counts(199), [1, 10, 100])

    def test_cells_are_rounded(self) -> None:
        self.assertEqual(growth.format_cells(load_result(9878.7, p99_ms=8.26)), "9879 | 8.3 | 100")
        self.assertEqual(growth.format_cells(load_result(p99_ms=10.01)), "1000 | 10 | 100")


class Replacement(unittest.TestCase):
    def test_a_replacement_ends_when_the_new_member_votes_and_the_lost_one_is_gone(self) -> None:
        survivors = [{"ID": "1"}, {"ID": "2"}]
        before = [*survivors, {"ID": "3"}]
        for now in (
            [],
            before,
            survivors,
            [*before, {"ID": "4"}],
            [*survivors, {"ID": "4", "isLearner": True}],
        ):
            self.assertFalse(replace.is_replaced(before, now), now)
        self.assertTrue(replace.is_replaced(before, [*survivors, {"ID": "4"}]))

    def test_pods_take_precedence_over_the_size(self) -> None:
        self.assertEqual(replace.initial_data(mib=1024, pods=2048).mib, 6)
        self.assertIn("--key-count 128 ", replace.initial_data(mib=2, pods=None).fill_arguments)

    def test_the_report_compares_the_latency_with_that_before(self) -> None:
        expected = """\
2 MiB: three voters again 3.1 s after the empty node was started
    50 writes before:    p50  1.0 ms, p99  8.0 ms, p99.9   9.0 ms, max  12 ms
    50 writes meanwhile: p50  1.0 ms, p99 10.0 ms, p99.9   9.0 ms, max  12 ms
p99 meanwhile is 1.25 times what it was before"""
        self.assertEqual(
            replace.summary(
                replace.initial_data(mib=2, pods=None),
                3.12,
                {"before": load_result(), "meanwhile": load_result(p99_ms=10)},
            ),
            expected,
        )


class Web(unittest.TestCase):
    WRK_OUTPUT = (
        "    Latency   1.00ms  2.00ms  9.00ms   87.50%\n     50%  {}\n     75%    9.00ms\n"
        "  2469 requests in 2.00s, 1.00MB read\nRequests/sec:   1234.50\n"
    )

    def test_latencies_of_wrk_become_microseconds(self) -> None:
        for text, microseconds in {"250.00us": 250, "1.50ms": 1500, "2.00s ": 2e6}.items():
            self.assertEqual(
                parse_wrk("page", self.WRK_OUTPUT.format(text)),
                Sample(1234.5, microseconds, requests=2469),
            )

    def test_failed_requests_are_no_result(self) -> None:
        good = self.WRK_OUTPUT.format("1.00ms")
        for output in (
            f"{good}  Non-2xx or 3xx responses: 1",
            f"{good}  Socket errors: connect 1",
            "",
        ):
            self.assertRaisesRegex(Failure, "page", parse_wrk, "page", output)

    def test_rates_are_those_of_many_clients_and_latencies_those_of_one(self) -> None:
        # A `Sample` has the requests per second, and the median latency in microseconds.
        pages = {
            shop_costs.ONE_CLIENT: {"axum": [Sample(1, 50)]},
            shop_costs.MANY_CLIENTS: {"axum": [Sample(3000, 2), Sample(1000, 2)]},
        }
        writes = {"put": [Sample(1, 900)], "order": [Sample(1, 4000)]}
        alternating = {"storefront": 100, "haproxy-plain": 110, "haproxy": 120, "quorate": 115.5}
        expected = """\
| through | pages/s, 32 clients | median latency in µs, 1 client |
| --- | --- | --- |
| axum | 2,000 (1,000–3,000) | 50 (50–50) |

Median time in µs of an order: 4,000 (4,000–4,000); of a put: 900 (900–900)
Added latency in µs, one client that alternates: haproxy-plain 10.0, haproxy 20.0, quorate 15.5"""
        self.assertEqual(shop_costs.summary(pages, writes, alternating), expected)

    def test_each_proxy_is_compared_with_haproxy(self) -> None:
        costs = {
            "1 kB": {
                "HAProxy": [proxies.Cost(9000, 40), proxies.Cost(7000, 60)],
                "Quorate": [proxies.Cost(8000, 50), proxies.Cost(6000, 60)],
            }
        }
        expected = """\
| load | proxy | requests/s | CPU µs per request | ratio to HAProxy |
| --- | --- | --- | --- | --- |
| 1 kB | HAProxy | 8,000 | 50.0 | **1.00** (1.00–1.00) |
| 1 kB | Quorate | 7,000 | 55.0 | **1.10** (1.00–1.25) |"""
        self.assertEqual(proxies.summary(costs), expected)

    def test_each_load_of_the_form_is_compared_with_a_registration(self) -> None:
        costs = {
            names.REGISTRATION: [names.Cost(2000, 500, 200, 300, web_memory_mib=20)],
            "front page": [names.Cost(8000, 50, 100, 100, web_memory_mib=21)],
        }
        self.assertEqual(
            names.summary(costs).splitlines()[-1],
            "| front page | 8,000 | 50 | 100 | 100 | 250 | 0.25 | 21 |",
        )
