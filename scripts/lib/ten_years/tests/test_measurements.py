"""How the drill counts metric series."""

import unittest

from ten_years.measurements import count_series

REQUESTS = 'quorate_web_http_requests_total{route="%s",method="POST",status="%d"} 1\n'


class Series(unittest.TestCase):
    def test_another_status_adds_no_series_but_another_route_does(self) -> None:
        metrics = REQUESTS % ("/names", 303) + REQUESTS % ("/names", 503)
        self.assertEqual(count_series(metrics), 1)
        self.assertEqual(count_series(metrics + REQUESTS % ("/names/Ada", 303)), 2)

    def test_the_status_of_another_metric_counts(self) -> None:
        self.assertEqual(
            count_series('other{a="b",status="200"} 1\nother{a="b",status="503"} 1'), 2
        )
