"""Falcon Mamba: mlx-lm leaves the epsilon of the norms at its own default."""

from exo_cli.engine.inference.mlx_lm_fixes.families import mamba

FIXES = mamba.FIXES
