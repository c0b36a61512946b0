"""The tests of the runbooks, called drills, by subject.

A scenario provokes the problem, and then follows the runbook's Diagnosis and Remedy sections.
"""

import importlib
import pkgutil


def register() -> None:
    """Scenarios enter the catalog when their module is loaded."""
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
