"""One module per family that needs corrections, named as `get_family` names it. Each defines `FIXES`."""
