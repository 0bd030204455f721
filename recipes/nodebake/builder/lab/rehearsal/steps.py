"""The steps of a rehearsal: installation, update and rollback. Each step ends with the same checks."""

import re
import time
from collections.abc import Sequence
from dataclasses import dataclass

import yaml

from nodebake.builder.lab.background import log
from nodebake.builder.lab.rehearsal import proofs
from nodebake.builder.lab.rehearsal.settling import Settling
from nodebake.builder.lab.rehearsal.stage import Stage
from nodebake.builder.lab.rehearsal.verdicts import ROLLOUT, SiteState, Snapshot, Status, Verdict, job_of, title_of
from nodebake.builder.render.kinds import values_at
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import RolloutState

Rows = dict[str, Verdict]  # by title
_STUCK_S = 30  # without progress, as long as a rollout waits for a pod to be stable
_AFTER_FAILURE_S = 60  # for the workloads after a rollout has stopped. Releases behind a failed one may never start


@dataclass(frozen=True)
class Steps:
    """The steps on a running lab. They raise LabError if the lab itself fails.

    Attributes:
        seeds: The Jobs that run once, after the installation.
        tests: The Jobs that run after each step.
        timeout: Seconds for each wait.
    """

    stage: Stage
    seeds: Sequence[Json]
    tests: Sequence[Json]
    timeout: int

    def install(self, state: SiteState) -> Rows:
        """Judge the first boot, and run the seed Jobs one after the other. A seed Job fails unless it completes."""
        settling = Settling(self.stage.log)
        snapshot = self.stage.watch(state, settling, self.timeout)
        refused: Rows = {}
        for job in self.seeds:
            settling.expect_only_checks()
            refused |= self.stage.run_jobs([job])
            snapshot = self.stage.watch(state, settling, self.timeout)
            state = state._replace(changed_at=time.time())
        rows = self._check(state, settling, snapshot) | refused
        for title in map(title_of, self.seeds):
            if rows[title].status is Status.UNTESTABLE:  # the rehearsal ends before it has tried the current state
                rows[title] = rows[title]._replace(status=Status.FAILED)
        return rows

    def roll_out(self, state: SiteState, words: Sequence[str]) -> Rows:
        """Run `nodebake update WORDS`, and judge the result, even if the rollout does not finish."""
        before = self.stage.snapshot(state).rollout
        options = ["--yes", "--canary=1", "--batch=100", f"--timeout={self.timeout}"]
        answer = "restore" if "rollback" in words else "continue"
        command = self.stage.start(["nodebake", "update", *words, *options], answer=answer)
        settling = Settling(self.stage.log)
        blockers: Rows = {}

        def is_running(snapshot: Snapshot) -> bool:
            for line in command.new_lines():
                if "since=" not in line and " receipt " not in line:  # the lab's generations are not those of the site
                    log(f"  {line}")
            blockers.update(_blockers(snapshot, settling))
            return not blockers and (command.is_running or bool(snapshot.rollout and snapshot.rollout.is_running))

        self.stage.follow(state, settling, is_running, self.timeout)
        state = state._replace(changed_at=time.time())
        snapshot = self.stage.snapshot(state)
        if snapshot.rollout and snapshot.rollout.has_unsaved_data:
            # The lab cannot reach the site's backup target, so an update has to go on without copies of volumes.
            command = self.stage.start(["nodebake", "update", "resume", "--force"])
            command.wait()
            self.stage.follow(state, settling, is_running, self.timeout)
            state = state._replace(changed_at=time.time())
            snapshot = self.stage.snapshot(state)
        rollout = snapshot.rollout
        if not rollout or not rollout.is_started or (before and before.started == rollout.started):
            return {ROLLOUT: Verdict(Status.FAILED, "the plan was refused", log=command.last_lines())}
        if rollout.blocked_drains:  # the workloads may still be those of the previous step
            if budgets := snapshot.strict_budgets(rollout.blocked_drains):
                reason = f"{', '.join(budgets)} allows no eviction, even if all replicas are ready"
                return {ROLLOUT: Verdict(Status.FAILED, reason)}
            reason = f"the lab may have too few machines for a drain: {rollout.message}"
            return {ROLLOUT: Verdict(Status.UNTESTABLE, reason)}
        if blockers:
            self.stage.start(["nodebake", "update", "pause"]).wait()
            status = max(blockers.values(), key=lambda row: row.severity).status
            outcome = Verdict(status, f"cannot finish, because it waits for {', '.join(blockers)}")
        else:
            has_finished = rollout.state == RolloutState.FINISHED and command.wait() != 1
            outcome = Verdict(Status.READY if has_finished else Status.FAILED, rollout.message)
        seconds = self.timeout
        if outcome.status is not Status.READY:
            seconds = min(self.timeout, _AFTER_FAILURE_S)
            state = state._replace(controllers=())  # they may still run in their earlier versions
        snapshot = self.stage.watch(state, settling, seconds)
        return {ROLLOUT: outcome} | self._check(state, settling, snapshot)

    def _check(self, state: SiteState, settling: Settling, snapshot: Snapshot) -> Rows:
        """Run the test Jobs, the CronJobs and `helm test`, and wait for the probes. Return the step's rows."""
        settling.expect_only_checks()
        cron_jobs = [job_of(item) for item in snapshot.all("CronJob") if not item["spec"].get("suspend")]
        rows = self.stage.run_jobs([*self.tests, *cron_jobs])
        for item in snapshot.all("CronJob"):
            if refusal := rows.pop(title_of(job_of(item)), None):
                rows[title_of(item)] = refusal
        rows |= self._test_releases(state, settling, snapshot)
        snapshot = self.stage.watch(state, settling, self.timeout)
        rows = settling.result(snapshot.injections(self.stage.admit)) | rows
        self.stage.forget(snapshot, [*self.seeds, *self.tests, *cron_jobs])
        return rows | proofs.verdicts(snapshot, rows)

    def _test_releases(self, state: SiteState, settling: Settling, snapshot: Snapshot) -> Rows:
        """Run `helm test` for each installed release that has tests. The build leaves out the images of tests."""
        rows = {}
        commands = {}
        for chart in state.cluster.helm_charts:
            title = f"helm test {chart.title}"
            release = [chart.name, f"--namespace={chart.namespace}"]
            if settling.rows[f"Helm release {chart.title}"].status is not Status.READY:
                continue
            listing = self.stage.start(["helm", "get", "hooks", *release])
            if listing.wait():
                rows[title] = Verdict(Status.FAILED, "cannot list the hooks", log=listing.last_lines())
            elif absent := snapshot.absent_images(hooks := _test_hooks(listing.output)):
                reason = f"needs {', '.join(absent)}. Add an archive of each image with images=DIR"
                rows[title] = Verdict(Status.UNTESTABLE, reason)
            elif hooks:
                log(f"Running {title}")
                commands[title] = self.stage.start(["helm", "test", *release, f"--timeout={self.timeout}s"])
        if commands:
            self.stage.follow(state, settling, lambda _: any(command.is_running for command in commands.values()))
        for title, command in commands.items():
            failure = Verdict(Status.FAILED, "a test has failed", log=command.last_lines()[-1:])
            rows[title] = failure if command.wait() else Verdict(Status.READY, "passed")
        return rows


def _test_hooks(output: str) -> list[Json]:
    """Return the tests in the output of `helm get hooks`. Helm's warnings precede the first document."""
    hooks = yaml.load_all(output.partition("---\n")[2], yaml.BaseLoader)
    path = ("metadata", "annotations", "helm.sh/hook")
    return [hook for hook in hooks if any("test" in events.lower() for events in values_at(hook, path))]


def _blockers(snapshot: Snapshot, settling: Settling) -> Rows:
    """Return the settled rows that a rollout waits for in vain. The rollout would pause only after its timeout."""
    rollout = snapshot.rollout
    if not (rollout and rollout.state == RolloutState.VERIFYING and rollout.waited >= _STUCK_S) or rollout.unsaved:
        return {}
    if not settling.is_settled(snapshot.now.timestamp()):
        return {}
    words = set(re.split(r"[\s,;:()]+", rollout.message))
    words |= {word.partition(".")[0] for word in words if "/" not in word}  # kinds without their API groups
    awaited = {title: row for title, row in settling.rows.items() if {title.split()[0], title.split()[-1]} <= words}
    return {title: row for title, row in awaited.items() if row.status is not Status.READY}
