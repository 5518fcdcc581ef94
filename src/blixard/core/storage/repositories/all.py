"""Access to all repositories of a store."""

from __future__ import annotations

from functools import cached_property
from pathlib import Path

from blixard.core.storage.database import Database
from blixard.core.storage.repositories.adoption import AdoptionRepository
from blixard.core.storage.repositories.apps.function_pauses import FunctionPauseRepository
from blixard.core.storage.repositories.artifacts import ArtifactRepository
from blixard.core.storage.repositories.avoidance import AvoidanceRepository
from blixard.core.storage.repositories.batches import BatchRepository
from blixard.core.storage.repositories.bulk import BulkRepository
from blixard.core.storage.repositories.dependencies import DependencyRepository
from blixard.core.storage.repositories.directories import DirectoryRepository
from blixard.core.storage.repositories.events import EventRepository
from blixard.core.storage.repositories.history import HistoryRepository
from blixard.core.storage.repositories.images import ImageRepository
from blixard.core.storage.repositories.job_problems import JobProblemRepository
from blixard.core.storage.repositories.jobs import JobRepository
from blixard.core.storage.repositories.leases import LeaseRepository
from blixard.core.storage.repositories.limits import LimitRepository
from blixard.core.storage.repositories.listings import ListingRepository
from blixard.core.storage.repositories.maintenance import MaintenanceRepository
from blixard.core.storage.repositories.maintenance.clock import ClockRepository
from blixard.core.storage.repositories.maintenance.store_facts import StoreFactRepository
from blixard.core.storage.repositories.placement import PlacementRepository
from blixard.core.storage.repositories.published import PublishedRepository
from blixard.core.storage.repositories.reservations import ReservationRepository
from blixard.core.storage.repositories.sandboxes import SandboxRepository
from blixard.core.storage.repositories.schedules import ScheduleRepository
from blixard.core.storage.repositories.sequences import SequenceRepository
from blixard.core.storage.repositories.sessions import SessionRepository
from blixard.core.storage.repositories.steps import StepRepository
from blixard.core.storage.repositories.streams import StreamRepository
from blixard.core.storage.repositories.teams.audit import AuditRepository
from blixard.core.storage.repositories.teams.form_keys import FormKeyRepository
from blixard.core.storage.repositories.teams.namespaces import NamespaceRepository
from blixard.core.storage.repositories.teams.people import PeopleRepository
from blixard.core.storage.repositories.teams.quotas import QuotaRepository
from blixard.core.storage.repositories.teams.secrets import SecretRepository
from blixard.core.storage.repositories.teams.sign_ins import SignInRepository
from blixard.core.storage.repositories.teams.tokens import TokenRepository
from blixard.core.storage.repositories.tree import TreeRepository
from blixard.core.storage.repositories.triggers import TriggerRepository
from blixard.core.storage.repositories.unique_keys import UniqueKeyRepository
from blixard.core.storage.repositories.value_types import ValueTypeRepository
from blixard.core.storage.repositories.webhooks import WebhookRepository
from blixard.core.storage.repositories.workflows import WorkflowRepository
from blixard.core.storage.statements import load_statements
lazy from blixard.core.storage.repositories.apps.functions import FunctionRepository
lazy from blixard.core.storage.repositories.apps.outboxes import OutboxRepository
lazy from blixard.core.storage.repositories.backlog import BacklogRepository

STATEMENTS = load_statements(Path(__file__).parents[1] / "sql")


class Repositories:
    """The repositories of one database."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.adoption = AdoptionRepository(database, STATEMENTS)
        self.artifacts = ArtifactRepository(database, STATEMENTS)
        self.audit = AuditRepository(database, STATEMENTS)
        self.avoidance = AvoidanceRepository(database, STATEMENTS)
        self.batches = BatchRepository(database, STATEMENTS)
        self.bulk = BulkRepository(database, STATEMENTS)
        self.clock = ClockRepository(database, STATEMENTS)
        self.dependencies = DependencyRepository(database, STATEMENTS)
        self.directories = DirectoryRepository(database, STATEMENTS)
        self.events = EventRepository(database, STATEMENTS)
        self.form_keys = FormKeyRepository(database, STATEMENTS)
        self.function_pauses = FunctionPauseRepository(database, STATEMENTS)
        self.history = HistoryRepository(database, STATEMENTS)
        self.images = ImageRepository(database, STATEMENTS)
        self.job_problems = JobProblemRepository(database, STATEMENTS)
        self.jobs = JobRepository(database, STATEMENTS)
        self.leases = LeaseRepository(database, STATEMENTS)
        self.limits = LimitRepository(database, STATEMENTS)
        self.listings = ListingRepository(database, STATEMENTS)
        self.maintenance = MaintenanceRepository(database, STATEMENTS)
        self.namespaces = NamespaceRepository(database, STATEMENTS)
        self.people = PeopleRepository(database, STATEMENTS)
        self.placement = PlacementRepository(database, STATEMENTS)
        self.quotas = QuotaRepository(database, STATEMENTS)
        self.sandboxes = SandboxRepository(database, STATEMENTS)
        self.schedules = ScheduleRepository(database, STATEMENTS)
        self.sequences = SequenceRepository(database, STATEMENTS)
        self.secrets = SecretRepository(database, STATEMENTS)
        self.reservations = ReservationRepository(database, STATEMENTS)
        self.sessions = SessionRepository(database, STATEMENTS)
        self.sign_ins = SignInRepository(database, STATEMENTS)
        self.steps = StepRepository(database, STATEMENTS)
        self.store_facts = StoreFactRepository(database, STATEMENTS)
        self.published = PublishedRepository(database, STATEMENTS)
        self.streams = StreamRepository(database, STATEMENTS)
        self.value_types = ValueTypeRepository(database, STATEMENTS)
        self.tokens = TokenRepository(database, STATEMENTS)
        self.tree = TreeRepository(database, STATEMENTS)
        self.triggers = TriggerRepository(database, STATEMENTS)
        self.unique_keys = UniqueKeyRepository(database, STATEMENTS)
        self.webhooks = WebhookRepository(database, STATEMENTS)
        self.workflows = WorkflowRepository(database, STATEMENTS)

    @cached_property
    def functions(self) -> FunctionRepository:
        return FunctionRepository(self._database, STATEMENTS)

    @cached_property
    def outboxes(self) -> OutboxRepository:
        return OutboxRepository(self._database, STATEMENTS)

    @cached_property
    def backlog(self) -> BacklogRepository:
        return BacklogRepository(self._database, STATEMENTS)
