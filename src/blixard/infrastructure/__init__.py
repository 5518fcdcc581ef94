"""Creates the production infrastructure: stores, control plane, backends and workers.

``blixard.testing.infrastructure`` has the equivalent for tests.
"""

lazy from blixard.infrastructure.factory import ProductionInfrastructureFactory
lazy from blixard.infrastructure.interface import InfrastructureFactory

__all__ = ["InfrastructureFactory", "ProductionInfrastructureFactory"]
