"""Approve or deny the certificate signing requests (CSRs) of kubelets, as csr_rules.py decides.

A bootstrap token is bound to the first key that requests a certificate with it. An annotation of the token's Secret
holds the digest of this key. It is written by compare-and-swap before the approval, so three control planes that see
two keys in different orders still agree on the first one. If somebody stole the token and was faster, the real machine
is refused, and the log names both keys.

A kubelet that rotates its certificates (rotateCertificates) keeps the new key only in memory until the certificate
arrives (rotateCerts in client-go's certificate_manager.go). If it stops before that, it returns with another key.
Therefore the first key holds the token for one minute only, unless the machine's Node exists by then. After that
minute the next key takes its place. Each control plane measures the minute with its own clock. Once the Node exists,
no other key is accepted until the Node is deleted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import NoReturn

from nodebake.protocol.types import Json

from ...host.identity import parse_time
from ...host.log import printable
from ...kube.client import MERGE, METADATA, Api, ApiError, get_object
from ...kube.informer import Informer
from ...kube.resources import NAMESPACE, NODES
from ...kube.workqueue import WorkQueue
from ..inventory import Inventory
from .csr_rules import (
    BOOTSTRAP_USER_PREFIX,
    CLIENT_SIGNER,
    SERVING_SIGNER,
    Csr,
    Decision,
    TokenBinding,
    Verdict,
    decide,
)

log = logging.getLogger(__name__)

CSRS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
FIRST_KEY = "nodebake.local/first-key"  # annotation of a token's Secret: digest of the key that the token is bound to
ADMITTED_UNTIL = "nodebake.local/admitted-until"  # annotation of a token's Secret: see admission.py
_TOKEN_PATH = f"/api/v1/namespaces/{NAMESPACE}/secrets/bootstrap-token-"
_FINAL_CONDITIONS = frozenset(("Approved", "Denied", "Failed"))


@dataclass(frozen=True, slots=True)
class CachedCsr:
    """The part of a certificate request that the informer stores.

    Attributes:
        username: The user who created the request.
        pending: The CSR, or None if the controller has nothing to decide.
    """

    username: str
    pending: Csr | None


def cache_csr(item: Json) -> CachedCsr:
    return CachedCsr(item["spec"].get("username", ""), pending_csr(item))


def pending_csr(item: Json) -> Csr | None:
    """Return the CSR, or None if the CSR was decided already or belongs to another signer."""
    if item["spec"]["signerName"] not in (CLIENT_SIGNER, SERVING_SIGNER):
        return None
    conditions = item.get("status", {}).get("conditions") or ()
    if any(condition["type"] in _FINAL_CONDITIONS for condition in conditions):
        return None
    return Csr.from_json(item)


class CsrApprover:
    """Writes the decisions about CSRs, and binds bootstrap tokens to keys.

    Args:
        api: A client for this object alone.
        inventory: Returns the newest inventory, or None while the inventory is unknown.
        binding_age: TokenManager.binding_age.
        forfeit_after: Seconds after which another key may replace a token's first key if no Node has joined. A Node
            joins seconds after its certificate was signed. After a failure of kube-controller-manager, another one
            signs half a minute later.

    Attributes:
        queue: Names of the CSRs to reconcile.
    """

    def __init__(
        self,
        api: Api,
        inventory: Callable[[], Inventory | None],
        binding_age: Callable[[str, str], float],
        *,
        forfeit_after: float,
    ) -> None:
        self.queue = WorkQueue("approve or deny the certificate signing request")
        self._api = api
        self._inventory = inventory
        self._binding_age = binding_age
        self._forfeit_after = forfeit_after
        self._logged_reasons: dict[str, str] = {}  # name of a CSR that stays pending -> the reason that was logged last

    def csr_changed(self, name: str, before: CachedCsr | None, after: CachedCsr | None) -> None:
        if after is None or after.pending is None:
            self._logged_reasons.pop(name, None)
        else:
            self.queue.add(name)

    def run(self, csrs: Informer[CachedCsr]) -> NoReturn:
        self.queue.run(partial(self.reconcile, csrs))

    def reconcile(self, csrs: Informer[CachedCsr], name: str) -> None:
        """Approve or deny one CSR, or log why the CSR stays pending."""
        cached = csrs.get(name)
        inventory = self._inventory()
        if cached is None or cached.pending is None or inventory is None:
            return  # all CSRs are queued again once the inventory is known
        csr = cached.pending
        now = datetime.now(UTC)
        verdict = decide(csr, inventory, now, self._admitted_until(csr, inventory, now))
        if verdict.binding is not None:
            conflict = self._bind_token(verdict.binding)
            if conflict is not None:
                verdict = Verdict(Decision.DENY, conflict)
        if verdict.decision in (Decision.APPROVE, Decision.DENY):
            self._write_decision(csr, verdict)
        elif verdict.decision is Decision.IGNORE:
            log.debug("leaving the decision about the %s to kube-controller-manager", _title(csr))
        elif self._logged_reasons.get(name) != verdict.reason:
            self._logged_reasons[name] = verdict.reason
            log.warning("%s: stays pending: %s", _title(csr), verdict.reason)

    def _admitted_until(self, csr: Csr, inventory: Inventory, now: datetime) -> datetime | None:
        """Read the admission of an expired token. The informer may not have it yet, and a denial is final."""
        kubelet = inventory.by_token.get(csr.username.removeprefix(BOOTSTRAP_USER_PREFIX))
        if kubelet is None or now < kubelet.install_by:
            return None
        metadata = get_object(self._api, _TOKEN_PATH + kubelet.token_id, METADATA).get("metadata", {})
        return parse_time(metadata.get("annotations", {}).get(ADMITTED_UNTIL))

    def _bind_token(self, binding: TokenBinding) -> str | None:
        """Bind the token to the key, if the token is free. Return None, or why the token is not valid for the key."""
        path = _TOKEN_PATH + binding.token_id
        try:
            metadata = self._api.call("GET", path, accept=METADATA)["metadata"]
            first_key = metadata.get("annotations", {}).get(FIRST_KEY)
            if first_key == binding.key:
                return None
            conflict = self._find_conflict(binding, first_key)
            if conflict is not None:
                return conflict
            if first_key is not None:
                log.info(
                    "accepting a new kubelet key for the bootstrap token %s of %s: no Node joined with the key %s...,"
                    " which used the token first. This is normal if the machine's installation was repeated",
                    binding.token_id,
                    binding.node,
                    first_key[:16],
                )
            patch = {"resourceVersion": metadata["resourceVersion"], "annotations": {FIRST_KEY: binding.key}}
            self._api.call("PATCH", path, {"metadata": patch}, kind=MERGE, accept=METADATA)
        except ApiError as error:
            if error.status != 404:
                raise  # 409: another control plane was faster, so this CSR is queued again
            return (
                f"the bootstrap token {binding.token_id} of {binding.node} was deleted or has expired."
                f" If the machine was reinstalled, run on a control plane: sudo nodebake admit {binding.node}"
            )
        return None

    def _find_conflict(self, binding: TokenBinding, first_key: str | None) -> str | None:
        """Return why the token is not valid for this key, or None if the token is free.

        A token is free if its machine has no Node, and no other key was bound to the token within `forfeit_after`.

        Args:
            binding: The token and the new key.
            first_key: Digest of the key that the token was first used with. None for a new token, and after etcd was
                restored from a backup.
        """
        second_use = (
            f"the bootstrap token {binding.token_id} is valid for only one key, but it was first used with the key"
            f" {printable(first_key or 'unknown', 16)} and now with {binding.key[:16]}..."
        )
        if first_key is not None and self._binding_age(binding.token_id, first_key) < self._forfeit_after:
            return (
                f"{second_use}: the machine with the first key has {self._forfeit_after:g} s to join the cluster."
                f" If nobody is reinstalling {binding.node}, its token was stolen"
            )
        if not get_object(self._api, f"{NODES}/{binding.node}", METADATA):
            return None
        return (
            f"{second_use}: the Node {binding.node} has joined with the first key. To reinstall this machine, run:"
            f" sudo nodebake admit {binding.node}. If nobody is installing the machine, its token was stolen"
        )

    def _write_decision(self, csr: Csr, verdict: Verdict) -> None:
        is_approved = verdict.decision is Decision.APPROVE
        outcome = "Approved" if is_approved else "Denied"
        condition = {"type": outcome, "status": "True", "reason": f"Nodebake{outcome}", "message": verdict.reason}
        patch = {"metadata": {"resourceVersion": csr.version}, "status": {"conditions": [condition]}}
        # Fails with 409 if another control plane has decided.
        self._api.call("PATCH", f"{CSRS}/{csr.name}/approval", patch, kind=MERGE, accept=METADATA)
        level = logging.INFO if is_approved else logging.WARNING
        log.log(level, "%s: %s: %s", _title(csr), outcome.lower(), verdict.reason)


def _title(csr: Csr) -> str:
    return f"certificate signing request {printable(csr.name)} of {printable(csr.username)}"
