"""The place of this class in stored pickles. None of our modules imports it."""

from rdzv.api.worker import Round as Round
