"""The JobSet controller: the real one where ``add_ons`` finds it, and otherwise a stand-in.

The stand-in has no webhook, and knows only the default policies for success and failure. ``test_job_sets.py`` holds both to
the behaviour that the product relies on.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any

from kube.add_ons import JOB_SET
from kube.control_plane import CORE, JOBS, ControlPlane, schemaless

JOB_SETS = "/apis/jobset.x-k8s.io/v1alpha2/namespaces/default/jobsets"
_PREFIX = "jobset.sigs.k8s.io"
_OUTDATED = (404, 409)
"""The replies to a request that rests on an old view. The next turn has a newer one."""


def define(server: ControlPlane) -> None:
    """Let the server store JobSets."""
    if JOB_SET.is_present:
        JOB_SET.define(server)
    else:
        server.define(schemaless("jobset.x-k8s.io", "v1alpha2", "JobSet", "jobsets"))


def start_controller(server: ControlPlane) -> None:
    if JOB_SET.is_present:
        JOB_SET.start(server)
    else:
        server.repeat(_stand_in(server))


def _stand_in(server: ControlPlane) -> Callable[[], None]:
    job_sets = server.watch(JOB_SETS)
    jobs = server.watch(JOBS)

    def turn() -> None:
        for job_set in job_sets.copy().values():
            reconcile(server, job_set, jobs.copy().values())

    return turn


def end_of(made: Any) -> Any:
    """Return the condition with which a Job or a JobSet has ended, or None."""
    conditions = made.get("status", {}).get("conditions", ())
    ends = (one for one in conditions if one["type"] in ("Complete", "Completed", "Failed"))
    return next((one for one in ends if one["status"] == "True"), None)


def reconcile(server: ControlPlane, job_set: Any, all_jobs: Iterable[Any] = ()) -> None:
    """Take the next step towards the state that a JobSet asks for."""
    if "deletionTimestamp" in job_set["metadata"]:
        return
    jobs = {
        job["metadata"]["name"]: job
        for job in all_jobs
        if job["metadata"].get("labels", {}).get(f"{_PREFIX}/jobset-uid") == job_set["metadata"]["uid"]
    }
    if end_of(job_set):
        _clean_up(server, job_set, jobs.values())
        return

    wanted = _wanted_jobs(job_set)
    ends = [end["type"] for end in map(end_of, jobs.values()) if end]
    if "Failed" in ends:
        _set_condition(server, job_set, "Failed", "True", "FailedJobs", terminalState="Failed")
    elif len(ends) == len(wanted):
        _set_condition(server, job_set, "Completed", "True", "AllJobsCompleted", terminalState="Completed")
    else:
        for job in wanted:
            _keep_job(server, job, jobs.get(job["metadata"]["name"]))
        if not jobs:
            server.call("POST", f"{CORE}/services", _service(job_set), _OUTDATED)
        _show_suspension(server, job_set)


def owner_reference(made: Any) -> dict[str, Any]:
    owner = {key: (made | made["metadata"])[key] for key in ("apiVersion", "kind", "name", "uid")}
    return owner | {"controller": True, "blockOwnerDeletion": True}


def _wanted_jobs(job_set: Any) -> list[Any]:
    owner = owner_reference(job_set)
    jobs = []
    for replicated in job_set["spec"]["replicatedJobs"]:
        for index in range(replicated["replicas"]):
            job = copy.deepcopy(replicated["template"]) | {"apiVersion": "batch/v1", "kind": "Job"}
            pod = job["spec"]["template"]
            tags = {
                f"{_PREFIX}/jobset-name": owner["name"],
                f"{_PREFIX}/jobset-uid": owner["uid"],
                f"{_PREFIX}/replicatedjob-name": replicated["name"],
                f"{_PREFIX}/job-index": str(index),
            }
            for made in (job, pod):
                for key in ("labels", "annotations"):
                    made.setdefault("metadata", {}).setdefault(key, {}).update(tags)
            job["metadata"]["name"] = f"{owner['name']}-{replicated['name']}-{index}"
            job["metadata"]["ownerReferences"] = [owner]
            job["spec"]["suspend"] = job_set["spec"].get("suspend", False)
            pod["spec"]["subdomain"] = owner["name"]
            jobs.append(job)
    return jobs


def _service(job_set: Any) -> dict[str, Any]:
    """Return the Service that gives the pods their names in the subdomain."""
    name = job_set["metadata"]["name"]
    spec = {
        "clusterIP": "None",
        "selector": {f"{_PREFIX}/jobset-name": name},
        "publishNotReadyAddresses": True,
    }
    return {"metadata": {"name": name, "ownerReferences": [owner_reference(job_set)]}, "spec": spec}


def _keep_job(server: ControlPlane, wanted: Any, found: Any) -> None:
    suspend = wanted["spec"]["suspend"]
    if found is None:
        server.call("POST", f"{JOBS}?fieldValidation=Strict", wanted, _OUTDATED)
    elif found["spec"]["suspend"] != suspend and not end_of(found):
        server.patch(f"{JOBS}/{wanted['metadata']['name']}", {"spec": {"suspend": suspend}})


def _show_suspension(server: ControlPlane, job_set: Any) -> None:
    conditions = job_set.get("status", {}).get("conditions", ())
    is_shown = any(one["type"] == "Suspended" and one["status"] == "True" for one in conditions)
    is_suspended = job_set["spec"].get("suspend", False)
    if is_suspended != is_shown:
        reason = "SuspendedJobs" if is_suspended else "ResumeJobs"
        _set_condition(server, job_set, "Suspended", str(is_suspended), reason)


def _set_condition(
    server: ControlPlane, job_set: Any, kind: str, status: str, reason: str, **more: str
) -> None:
    now = time.strftime("%FT%TZ", time.gmtime())
    condition = {"type": kind, "status": status, "reason": reason, "message": "", "lastTransitionTime": now}
    others = [one for one in job_set.get("status", {}).get("conditions", ()) if one["type"] != kind]
    change = {
        "metadata": {"resourceVersion": job_set["metadata"]["resourceVersion"]},
        "status": {"conditions": [*others, condition], **more},
    }
    server.patch(f"{JOB_SETS}/{job_set['metadata']['name']}/status", change, allowed=_OUTDATED)


def _clean_up(server: ControlPlane, job_set: Any, jobs: Iterable[Any]) -> None:
    """Delete the active Jobs of a JobSet that has ended, and the JobSet once its time to live is over."""
    for job in jobs:
        if not end_of(job) and "deletionTimestamp" not in job["metadata"]:
            _delete(server, JOBS, job)
    time_to_live_s = job_set["spec"].get("ttlSecondsAfterFinished")
    ended_s = datetime.fromisoformat(end_of(job_set)["lastTransitionTime"]).timestamp()
    if time_to_live_s is not None and time.time() >= ended_s + time_to_live_s:
        _delete(server, JOB_SETS, job_set)


def _delete(server: ControlPlane, path: str, made: Any) -> None:
    options = {"propagationPolicy": "Foreground", "preconditions": {"uid": made["metadata"]["uid"]}}
    server.call("DELETE", f"{path}/{made['metadata']['name']}", options, _OUTDATED)
