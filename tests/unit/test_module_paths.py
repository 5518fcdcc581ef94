"""Module paths that programs or stored data contain. These names cannot move to another module."""

import pkgutil

# Pickles name the module of each class: the exported ones, and those of the values that calls return. Stored specs name
# the functions of sdk.chunk, stored errors the classes of job.advice, and installed console scripts cli.main.
PINNED = """
blixard.cli.main: main
blixard.client: AsyncClient Client open_client
blixard.client.async_client: AsyncClient
blixard.client.blocking: Client
blixard.client.cells: CellResult
blixard.client.opening: open_client
blixard.domain.artifact: Artifact
blixard.domain.delivery: DeliverySource
blixard.domain.dependency: Dependency On ResultArgument
blixard.domain.event: EventType
blixard.domain.grants: Grants InputFile
blixard.domain.job: NewJob
blixard.domain.job_limits: Limit LimitRule Share WhenOver
blixard.domain.lease: AttemptRef BoundResult ClaimedJob GrantedKey GrantedSecrets SyncReply UnsizedBounds
blixard.domain.outcome: AttemptError AttemptTimes NotKept OutcomeKind
blixard.domain.payload: CommandPayload Encoding FunctionPayload Runtime ScriptPayload WasmPayload
blixard.domain.person: MemberKind
blixard.domain.quota: Quota Use
blixard.domain.requirements: Isolation JobRequirements VmMode WorkerType
blixard.domain.retry: RetryPolicy
blixard.domain.schedule: MissedPolicy OverlapPolicy Schedule ScheduleOrigin Timing
blixard.domain.secret: KeyTarget
blixard.domain.spec: JobSpec
blixard.domain.state_machine: JobState StateWord
blixard.domain.step: StepKind
blixard.domain.trigger: DeliveryOutcome Trigger
blixard.domain.unique: Unique UniquePolicy UniqueScope
blixard.domain.worker: SessionState WorkerOffer
blixard.errors: restore
blixard.job.advice: NonRetryable RetryAfter
blixard.job.context: JobContext
blixard.job.current: current_job
blixard.job.step_errors: _Omitted _create _create_validation_error _find_class _new _set_state
blixard.protocol.audit: AuditEntry
blixard.protocol.boxes: CreateSandboxRequest FilePart FileView GivenInput OutputPart ProgramOutput ProgramState
blixard.protocol.boxes: ProgramView SandboxState SandboxView StartProgramRequest TerminalSize
blixard.protocol.bulk: BulkAction BulkReply BulkRequest NewCodeReply NewCodeRequest PipelineJobView Recipe RerunReply
blixard.protocol.cells: ContextView RunCellRequest
blixard.protocol.cluster: ClusterView CreateJoinTokenReply CreateJoinTokenRequest Greeting JoinReply NodeAddresses
blixard.protocol.cluster: NodeState NodeView
blixard.protocol.events: EventFilter
blixard.protocol.history: FailingKind HistoryPoint HistoryRange HistoryView Quantiles
blixard.protocol.job_problems: JobProblem JobProblemPage
blixard.protocol.jobs: ArtifactList AttemptView BatchCancelReply BatchResults BatchView CancelReply EventView
blixard.protocol.jobs: GraphReply GraphRequest InputPart InputReply JobDetail JobFilter JobPage JobResult JobView
blixard.protocol.jobs: LogEntry LogPageView OpenBatchRequest ParentView ProgressView Reason SignalReply SignalRequest
blixard.protocol.jobs: StatsView StepView StreamPage SubmitReply SubmitRequest WaitReply WhyView
blixard.protocol.limits: LimitView QueueView
blixard.protocol.namespaces: NamespaceRemoval NamespaceView QuotaView
blixard.protocol.people: MemberView PersonView
blixard.protocol.ports: PortLink
blixard.protocol.route: AccessRole Scope
blixard.protocol.schedules: BackfillReply BackfillRequest RunScheduleReply SchedulePage ScheduleRun ScheduleState
blixard.protocol.schedules: ScheduleView
blixard.protocol.secrets: RekeyReply SecretView
blixard.protocol.sign_ins: BegunSignInReply SignInReply SignInState
blixard.protocol.system: Health RemoveJobsReply
blixard.protocol.tokens: CreateTokenReply CreateTokenRequest Identity TokenView
blixard.protocol.triggers: DeliveryReply PutTriggerReply TriggerDelivery TriggerState TriggerView
blixard.protocol.troubles: Trouble
blixard.protocol.webhooks: AddWebhookReply AddWebhookRequest DeliveryView WebhookState WebhookView
blixard.protocol.workers: JobCallReply RegisterReply WorkerView
blixard.sdk.app: App
blixard.sdk.async_sandbox: AsyncSandbox
blixard.sdk.batch: Batch
blixard.sdk.chunk: call_chunk call_typed_chunk
blixard.sdk.collecting: as_completed as_completed_async gather gather_async
blixard.sdk.error_classes: rebuild
blixard.sdk.executor: Executor JobFuture
blixard.sdk.function: AsyncJobFunction JobFunction
blixard.sdk.handle: JobHandle
blixard.sdk.losses: FilesNotKept
blixard.sdk.new_code: PipelineRetry
blixard.sdk.own_errors: OwnError rebuild
blixard.sdk.replay.child_errors: _rebuild
blixard.sdk.results: _restore
blixard.sdk.sandbox: Sandbox
blixard.sdk.sandbox_requests: CommandResult
blixard.sdk.workflow: chain group
blixard.testing: fake_job inline submitted
"""


def exists(path):
    try:
        pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        return False
    return True


def test_public_and_stored_names_stay_in_their_modules():
    rows = [line.split() for line in PINNED.strip().splitlines()]
    paths = [module + name for module, *names in rows for name in names]

    assert "blixard.job.advice:RetryAfter" in paths
    assert [path for path in paths if not exists(path)] == []
