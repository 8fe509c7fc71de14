from rdzv.api.samples.sampler import SampledStep, StepSampler, _Plan

__all__ = ["SampledStep", "StepSampler", "_Plan"]
