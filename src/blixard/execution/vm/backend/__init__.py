"""Run jobs in VMs. See DESIGN.md."""

from blixard.execution.vm.backend.backend import MicroVmBackend

__all__ = ["MicroVmBackend"]
