from rdzv.api.samples.draws import LoaderDraws, _Collate

__all__ = ["LoaderDraws", "_Collate"]
