"""The check of gradients and the probe, on stand-in GPUs."""


def test_check_and_probe_add_no_wait_to_that_of_a_trainer(jobs, stand_ins):
    node = jobs.run("a", "-m", "tests.cuda.workers.guarded", env=stand_ins().env)
    assert node.ends() == 1
    assert "step 7: 1 waits, GPU 1" in node.text()
    assert "refused 8" in node.text()
