"""The task backend in two real projects: Wagtail on Django 6 and PostgreSQL, and Django 5.2 on SQLite."""

import contextlib
import json
import random
import shutil
import signal
import subprocess
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil
import pytest

import blixard
from tests.counterparts.django_rig import ProjectError, Site, check_uploads_example
from tests.support import own_user
from tests.support.processes import ROOT, descendants, is_alive
from tests.waiting import until


@pytest.fixture(scope="class")
def site(request, tmp_path_factory):
    with contextlib.ExitStack() as stack:
        site = Site(tmp_path_factory.mktemp("django"), stack)
        request.cls.create(site)
        yield site


class BackendCases:
    @pytest.mark.parametrize(
        "call",
        [
            "echo.enqueue()",
            "echo.using(priority=-100, queue_name='mail').enqueue(value=(1, b'two', {'three': None}))",
            "echo.enqueue('x' * 100_000)",
            "divide.enqueue(1, 0)",
            "divide_async.enqueue(1, b=2)",
            "divide_async.enqueue(1, 0)",
            "return_object.enqueue()",
            "describe_context.enqueue(value=1)",
            "describe_context.using(priority=5, queue_name='mail', run_after=PAST).enqueue(value=1)",
            "leave.enqueue(3)",
            "leave.enqueue(0)",
        ],
    )
    def test_matches_immediate_backend(self, site, call):
        reference, expected = site.eval(f"enqueue_immediately({'tasks.' + call!r})")
        job_id = site.eval(f"tasks.{call}.id")
        assert site.wait(job_id) == expected
        signals = site.signals(reference)
        assert len(signals) == 3
        assert site.signals(job_id) == sorted(
            f"{package} {line.partition(' ')[2]}" for line in signals for package in ("django.tasks", "django_tasks")
        )

    def test_request_to_file_and_mail(self, site):
        job_id = site.web.get("/order/send_receipt/first/commit").text
        assert site.wait(job_id)["value"] == {"request_id": "first"}
        assert (site.project / "media/first.txt").read_text() == "Montag: first\n"
        assert "Montag: first" in site.log("smtp")
        assert site.call("tasks.describe_process.enqueue()")["value"][:2] == ["en-us", "UTC"]

    def test_rollback(self, site):
        ids = [site.web.get("/order/echo/lost/rollback").text, site.eval("enqueue_in_test_case()")]
        site.call("tasks.echo.enqueue()")
        assert all(job_id.startswith("job_") for job_id in ids)
        for job_id in [*ids, "", "\0/../x"]:
            with pytest.raises(ProjectError, match=r"django_tasks\.exceptions\.TaskResultDoesNotExist"):
                site.eval(f"describe({job_id!r})")

    def test_retry(self, site):
        result = site.call("tasks.asyncio.run(tasks.fail_once.aenqueue())")
        assert (result["value"], result["attempts"], result["errors"]) == (1, 2, ["ZeroDivisionError"])

    @pytest.mark.parametrize("begin", ["raw", "atomic", "manual"])
    def test_open_transaction_is_rolled_back(self, site, begin):
        for end in ("return", "raise"):
            job_id = site.eval(f"tasks.create_in_transaction.enqueue('{begin} lost', {begin!r}, {end!r}).id")
            result = site.wait(job_id)
            assert (result["status"], result["attempts"], result["errors"]) == ("FAILED", 1, ["UnsafeRun"])
            assert "SUCCESSFUL" not in str(site.signals(job_id))
        assert site.call(f"tasks.create_in_transaction.enqueue('{begin} kept', {begin!r}, 'commit')")["errors"] == []
        keys = site.eval(f"[order.key for order in Order.objects.filter(key__startswith={begin!r})]")
        assert keys == [f"{begin} kept"]

    @pytest.mark.parametrize("begin", ["raw", "atomic"])
    def test_no_job_joins_the_open_transaction_of_an_earlier_coroutine(self, site, begin):
        site.eval(f"tasks.create_from_coroutine.submit('async {begin} lost', {begin!r}).result()")
        site.eval(f"tasks.create_from_coroutine.submit('async {begin} kept').result()")
        keys = site.eval(f"[order.key for order in Order.objects.filter(key__startswith='async {begin}')]")
        assert keys == [f"async {begin} kept"]
        assert "a coroutine left a transaction open" in site.log("worker")

    def test_open_transaction_of_an_app_job(self, site):
        with pytest.raises(ProjectError, match="raised ValueError and left a transaction open"):
            site.eval("job = tasks.begin_and_fail.submit(); job.result()")
        assert site.eval("len(job.detail().attempts)") == 1
        assert site.eval("tasks.wait_in_transaction.submit().result()") == 0

    def test_deferred_and_cancelled(self, site):
        deferred = site.eval(
            "import datetime as dt; tasks.echo.using(run_after=dt.datetime(2100, 1, 1, tzinfo=dt.UTC)).enqueue().id"
        )
        site.wait(running := site.eval("tasks.hang.enqueue().id"), ["RUNNING"])
        waiting = site.wait(deferred, ["READY"])
        assert (waiting["attempts"], waiting["run_after"]) == (0, "2100-01-01T00:00:00+00:00")
        assert site.client.job(deferred).run_at.isoformat() == "2100-01-01T00:00:00+00:00"
        for job_id in (deferred, running):
            site.client.cancel(job_id)
            assert site.wait(job_id, ["FAILED"])["errors"] == ["JobCancelled"]

    def test_outbox_command(self, site):
        def outbox(*arguments):
            return site.eval(f"manage('blixard', 'outbox', *{arguments})")

        first, second = (site.eval("tasks.limited.enqueue().id") for _ in range(2))
        assert site.call("tasks.echo.enqueue(1)")["value"] == 1
        assert site.wait(first)["errors"] == ["InvalidRequest"]
        assert outbox("--failed").endswith("0 waiting, 2 failed\n")
        assert "blixard limit set api" in json.loads(outbox("list", first, "--json"))["error"]
        for mistake in (["delete"], ["retry", "unknown"]):
            with pytest.raises(ProjectError, match="CommandError"):
                outbox(*mistake)
        site.client.limits.set("api", blixard.LimitRule(concurrency=1))
        assert (outbox("delete", second), outbox("retry", "--failed")) == ("1 deleted\n", "1 retried\n")
        assert site.wait(first, ["SUCCESSFUL"])["errors"] == []
        assert "FAILED" not in str(site.signals(first))  # The task was suspended once.

    def test_refusals(self, site):
        for call, message in {
            "tasks.echo.enqueue(object())": "Unsupported type",
            "tasks.divide.enqueue(1)": "missing a required argument",
            "tasks.task(tasks.undeclared).enqueue()": "cannot import shop.tasks.undeclared",
            "tasks.blixard.django.enqueue(tasks.count_orders.call(1), using='other')": "no relay",
        }.items():
            with pytest.raises(ProjectError, match=message):
                site.eval(call)

    def test_only_tasks_are_found(self, site):
        names = ["shop.tasks:undeclared", "shop.tasks:echo.func", "os:getpid", "this:s", "gone.tasks:f", ".tasks:f"]
        find = "from blixard.sdk.installed.loading import find_declared"
        assert site.eval(f"{find}; [name for name in {names} if find_declared(tasks.app, name)]") == []
        assert site.eval("'this' not in sys.modules and bool(find_declared(tasks.app, 'shop.tasks:echo'))")

    def test_a_name_imports_only_a_module_that_declares_it(self, site):
        (site.project / "shop/script.py").write_text("def main(): ...")
        (site.project / "shop/late/deep").mkdir(parents=True)
        (site.project / "shop/late/deep/work.py").write_text("from shop.tasks import task\n@task\ndef run(): ...")
        find = (
            "from blixard.sdk.installed.loading import find_declared; import importlib; importlib.invalidate_caches()"
        )
        names = ["this.tasks:s", "shop.script:main", "shop.late.deep.work:other", "shop.late.deep.work:run"]
        assert site.eval(f"{find}; [name for name in {names} if find_declared(tasks.app, name)]") == names[-1:]
        assert site.eval("[name for name in ('this', 'shop.script') if name in sys.modules]") == []

    def test_outbox_command_before_migrate(self, site):
        rename = "db.connection.cursor().execute('ALTER TABLE {} RENAME TO {}')"
        site.eval(rename.format("blixard_outbox", "hidden"))
        try:
            with pytest.raises(ProjectError, match=r"CommandError: .*manage\.py migrate"):
                site.eval("manage('blixard', 'outbox')")
        finally:
            site.eval(rename.format("hidden", "blixard_outbox"))

    def test_read_only_connection_is_replaced(self, site):
        (site.project / "fail-over").touch()
        for _ in range(2):
            site.call("tasks.echo.enqueue()")
            site.drain()
        assert not (site.project / "fail-over").exists()

    def test_classes_of_the_backport(self, site):
        job_id = site.eval("tasks.matches_backport.enqueue().id")
        assert site.wait(job_id)["value"] is True
        with pytest.raises(ProjectError, match=r"django_tasks\.exceptions\.InvalidTask"):
            site.eval("tasks.echo.using(priority=1000)")
        with pytest.raises(ProjectError, match=r"django_tasks\.exceptions\.TaskResultMismatch"):
            site.eval(f"tasks.echo.get_result({job_id!r})")

    def test_step_errors_keep_lazy_messages(self, site):
        original, replayed = site.eval("replay_validation_error()")
        assert len(original) == 2
        assert replayed == original

    def test_backlog_warning(self, site):
        assert "more than 2 rows" in site.eval("fill_outbox()")

    def test_expired_connections_are_closed(self, site):
        """Compare procrastinate-org/procrastinate#1551."""
        for name in ("use_connection", "use_connection_async"):
            was_open = [site.call(f"tasks.{name}.enqueue({expires})")["value"] for expires in (False, True, False)]
            assert was_open[1:] == [True, False], name

    def test_system_checks(self, site):
        assert site.eval("check({'retries': 3})") == ""
        assert site.eval("check({'app': 'one', 'timezone': 'Asia/Tokyo', 'tasks': {'shop.tasks.echo': {}}}, {})") == ""
        assert "No changes" in site.eval("manage('makemigrations', 'blixard', '--dry-run')")
        for expected, *options in (
            ("did you mean retries?", {"retires": 3}),
            ("E002", {"memory_mb": 100}),
            ("E002", {"schedule": 60}),
            ("E002", {"tasks": ["shop.tasks.echo"]}),
            ("E003", {"tasks": {"shop.tasks.ecko": {}}}),
            ("E003", {"tasks": {"shop.tasks.undeclared": {}}}),
            ("E003", {"tasks": {"shop.tasks.echo": {"unique_key": "key"}}}),
            ("E003", {"tasks": {"shop.tasks.echo": {"encoding": "pickle"}}}),
            ("E004", {"database": "other"}),
            ("E005", {"app": "one"}, {"app": "two"}),
            ("E005", {}, {"strict_replay": False}),
        ):
            assert expected in site.eval(f"check(*{options})")
        assert "E001" in site.eval(
            "override_settings(INSTALLED_APPS=[])(lambda: str([*default_task_backend.check()]))()"
        )


class TestBackport(BackendCases):
    create = Site.create_backport

    def test_bulk_operations(self, site):
        def apply(action, states=(), **options):
            where = blixard.JobFilter(contains="order 4711", states=states)
            request = blixard.BulkRequest(action=blixard.BulkAction(action), where=where, **options)
            assert site.client.bulk(request).changed == 1

        site.call("tasks.echo.enqueue()")
        site.client.functions.pause("shop.tasks.echo")
        try:
            job_id = site.eval("tasks.echo.enqueue('order 4711').id")
            site.call("tasks.divide.enqueue(1, 1)")
            apply("cancel")
            assert site.wait(job_id)["status"] == "FAILED"
            apply("retry", ("cancelled",))
            apply("move", to_queue="mail")
            assert site.client.job(job_id).attempts == []
        finally:
            site.client.functions.resume("shop.tasks.echo")
        assert site.wait(job_id)["value"] == "order 4711"
        apply("delete")
        with pytest.raises(ProjectError, match="TaskResultDoesNotExist"):
            site.eval(f"describe({job_id!r})")

    def test_sdk_workflow(self, site):
        site.eval("Order.objects.create(key='counted')")
        job_id = site.eval("from blixard.django import enqueue; enqueue(tasks.count_twice.call('counted'))")
        site.drain()
        assert site.eval(f"tasks.count_twice.handle({job_id!r}).result()") == 2

    def test_without_time_zones(self, site):
        local = "override_settings(USE_TZ=False, TIME_ZONE='Asia/Tokyo')"
        enqueue = "tasks.echo.using(run_after=dt.datetime(2100, 1, 1, 9)).enqueue"
        job_id = site.eval(f"import datetime as dt; {local}(lambda: {enqueue}().id)()")
        until(lambda: job_id in {job.id for job in site.jobs()})
        assert site.client.job(job_id).run_at.isoformat() == "2100-01-01T00:00:00+00:00"
        site.client.cancel(job_id)
        site.wait(job_id)
        assert site.eval(f"{local}(describe)({job_id!r})")["times"] == [False, None, None, False]

    def test_deploy_stores_schedules(self, site):
        site.client.limits.set("api", blixard.LimitRule(concurrency=1))  # One of the deployed tasks uses it.
        site.run(site.python, "manage.py", "blixard", "deploy", "--settings", "mysite.settings")
        (schedule,) = site.client.schedules.list().schedules
        assert schedule.name == "shop.tasks.describe_process"
        site.eval("len(tasks.app.sync_schedules())")  # Unlike the command, this does not read the settings' tasks.
        assert site.client.schedules.show(schedule.name).state == "active"
        job_id = site.eval(f"tasks.app.function({schedule.name!r}).submit().id")
        assert site.wait(job_id)["status"] == "SUCCESSFUL"

    @pytest.mark.release
    def test_deploy_prunes_the_last_schedule(self, site):
        def deploy(tasks):
            # Without the app shop, no function is declared with @app.job.
            (site.project / "bare.py").write_text(
                "from mysite.settings import *\nINSTALLED_APPS.remove('shop')\nROOT_URLCONF = 'mysite.urls'\n"
                f"TASKS['default']['OPTIONS']['tasks'] = {tasks}"
            )
            site.run(site.python, "manage.py", "blixard", "deploy", "--prune", "--settings", "bare")
            return [view.overlap for view in site.client.schedules.list().schedules if view.source == "mysite"]

        (site.project / "periodic.py").write_text("from django_tasks import task\n@task\ndef tick(): ...")
        assert deploy({"periodic.tick": {"schedule": "0 3 29 2 *", "overlap": "skip"}}) == ["skip"]
        assert deploy({}) == []

    @pytest.mark.release
    def test_inline_setting(self, site):
        (site.project / "testing.py").write_text("from mysite.settings import *\nBLIXARD_INLINE = True")
        before = len(site.jobs())
        site.run(site.python, "manage.py", "test", "shop.inline_cases", "--settings", "testing", "--parallel", "2")
        assert len(site.jobs()) == before

    def test_sqlite_locks_when_a_transaction_begins(self, site):
        assert site.eval("is_locked_by_atomic()")
        deferred = "mock.patch.dict(db.connection.settings_dict['OPTIONS'], transaction_mode='DEFERRED')"
        assert not site.eval(f"{deferred}(is_locked_by_atomic)()")

    def test_outbox_is_visible(self, site, capfd):
        job_id = site.eval("tasks.blixard.django.enqueue(tasks.count_orders.options(limits=['none']).call(1))")
        until(lambda: site.client.apps()[0].outboxes[0].rejected == 1)
        assert site.eval(f"tasks.app.handle({job_id!r}).state()") == "failed"
        site.run(site.python, "-m", "blixard", "status")
        assert "app shop: 1 worker" in capfd.readouterr().out
        with pytest.raises(subprocess.CalledProcessError):
            site.run(site.python, "-m", "blixard", "why", job_id)
        assert "in the outbox of shop" in capfd.readouterr().err
        assert "0 waiting, 1 rejected" in own_user.get(f"{site.url}/ui/").text
        site.eval("manage('blixard', 'outbox', 'delete', '--failed')")


class TestWagtail(BackendCases):
    create = Site.create_wagtail

    def test_own_tasks_across_a_deploy(self, site):
        def post(path, files=None, **data):
            site.web.get(path)
            response = site.web.post(
                path, data=data, files=files, headers={"X-CSRFToken": site.web.cookies["csrftoken"]}
            )
            assert response.status_code == 302, response.text

        site.eval("from django.contrib.auth.models import User; User.objects.create_superuser('admin', '', 'secret')")
        post("/admin/login/", username="admin", password="secret")
        with site.stopped("worker"):
            post("/admin/pages/add/home/homepage/3/", title="Rye bread", slug="rye", **{"action-publish": "1"})
            post("/admin/documents/add/", {"file": ("recipe.txt", b"flour")}, title="Recipe")
            assert "Rye bread" not in site.web.get("/search/?query=rye").text
            waiting = site.web.get("/order/find_order/renamed/commit").text
            rename = "db.connection.cursor().execute('ALTER TABLE shop_order RENAME {} TO {}')"
            site.eval(rename.format("key", "code"))
            source = (models := site.project / "shop/models.py").read_text()
            models.write_text(source.replace("(max_length", "(db_column='code', max_length", 1))
        try:
            assert site.wait(waiting)["value"] is True
        finally:
            site.drain()
            with site.stopped("worker"):
                site.eval(rename.format("code", "key"))
                models.write_text(source)
        assert "Rye bread" in site.web.get("/search/?query=rye").text
        file = site.project / "media/documents/recipe.txt"
        assert file.exists()
        post("/admin/documents/delete/1/")
        until(lambda: not file.exists())
        site.drain()
        assert {(job.name, job.state) for job in site.jobs() if not job.name.startswith("shop.")} == {
            ("modelsearch.tasks.insert_or_update_object_task", "completed"),
            ("wagtail.tasks.update_reference_index_task", "completed"),
            ("wagtail.tasks.delete_file_from_storage_task", "completed"),
        }

    def test_server_outage(self, site):
        with site.stopped("server", signal.SIGKILL):
            job_id = site.web.get("/order/find_order/outage/commit").text
            assert site.eval(f"describe({job_id!r})")["status"] == "READY"
        assert site.wait(job_id)["value"] is True

    def test_database_restart(self, site):
        calls = ["tasks.find_order.enqueue('none')", "tasks.find_order_async.enqueue('none')"]
        before = [site.call(call) for call in calls]
        with site.stopped("postgres", signal.SIGINT), site.stopped("web"):  # The web server has no health checks.
            until(lambda: "jobs wait: OperationalError" in site.log("worker"))
        assert [site.call(call) for call in calls] == before
        assert [result["value"] for result in before] == [False, False]

    @pytest.mark.timeout(1200)
    @pytest.mark.parametrize("rounds", [1, pytest.param(10, marks=pytest.mark.release)])
    def test_kills(self, site, rounds):
        """Each round kills six processes while orders arrive: three at the worst moment, and three at any moment."""
        chance, stopped, answered = random.Random(0), threading.Event(), {"commit": set(), "rollback": set()}
        before = {job.id for job in site.jobs()}
        site.eval("Order.objects.all().delete()")

        def write():
            while not stopped.wait(0.03):
                ending = chance.choice(["commit", "commit", "rollback"])
                with contextlib.suppress(httpx.TransportError):
                    response = site.web.get(f"/order/find_order/{uuid.uuid4()}/{ending}")
                    answered[ending] |= {response.raise_for_status().text} - {""}  # killed after the headers

        def kill(process):
            process.kill()
            until(lambda: not is_alive(process))

        def await_relay():
            count = len(site.jobs())
            until(lambda: len(site.jobs()) > count + 3 or (writer.done() and writer.result()))

        with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
            stack.callback(stopped.set)
            writer = pool.submit(write)
            for _ in range(rounds):
                for ending in ("die-before-commit", "die-after-commit"):
                    with pytest.raises(httpx.TransportError):
                        site.web.get(f"/order/find_order/{ending}/{ending}")
                (site.project / "kill-relay").touch()
                until(lambda: not (site.project / "kill-relay").exists())
                await_relay()
                kill(until(lambda: descendants(site.processes["web"].pid))[0])
                with site.stopped("server", signal.SIGKILL):
                    pass
                await_relay()
                kill(psutil.Process(site.call("tasks.describe_process.using(priority=9).enqueue()")["value"][2]))
                await_relay()
        writer.result()
        site.drain()
        orders = dict(site.eval("list(Order.objects.values_list('job', 'key'))"))
        jobs = [job for job in site.jobs(name="shop.tasks.find_order") if job.id not in before]
        print(f"{6 * rounds} kills, {len(orders)} commits, {len(answered['rollback'])} rollbacks, {len(jobs)} jobs")
        assert {job.id: job.state for job in jobs} == dict.fromkeys(orders, "completed")
        assert answered["commit"] <= orders.keys()
        assert answered["rollback"].isdisjoint(orders)
        assert min(map(len, answered.values())) >= 3 * rounds
        assert [key for key in orders.values() if key.startswith("die")] == ["die-after-commit"] * rounds


def test_example(tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(tmp_path, stack)
        shutil.copytree(ROOT / "examples/django_uploads", site.project, dirs_exist_ok=True)
        check_uploads_example(site)
