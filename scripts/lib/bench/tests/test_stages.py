"""The attribution of samples in scripts/bench-stages."""

import unittest

from bench.stages import STAGES, Profile
from launcher.processes import Failure

BY_TITLE = {stage.title: stage for stage in STAGES}


class Stages(unittest.TestCase):
    def test_a_stage_gets_its_share_of_the_cpu_time(self) -> None:
        log = "wal \n\t1f fdatasync\n\t2f <kv_wal::writer::Writer>::step"
        removal = "wal-removal \n\t3f ftruncate"
        raft = "tokio-rt-worker \n\t4f <kv_wal::wal::Wal>::append\n\t5f <raft_core::RaftCore>::run"
        profile = Profile(total_us=20, samples=[log, removal, raft, raft])

        self.assertEqual(profile.cpu_us(BY_TITLE["the log's thread"]), 5)
        self.assertEqual(profile.cpu_us(BY_TITLE["the Raft task"]), 10)
        self.assertEqual(profile.cpu_us(BY_TITLE["the log's lock"]), 10)

    def test_a_stage_without_samples_is_an_error_instead_of_being_free(self) -> None:
        with self.assertRaisesRegex(Failure, "lack this symbol"):
            Profile(total_us=20, samples=["wal \n\t1f [unknown]"]).cpu_us(STAGES[0])
