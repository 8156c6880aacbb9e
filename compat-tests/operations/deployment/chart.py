"""Checks the Helm chart without Kubernetes, and turns its containers into commands for a lab."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

import yaml

from operations import conda
from operations.certificates import Authority
from operations.deployment import CONFIG
from operations.lab import Lab, Node, run, wait_until

CHART = str(CONFIG / "helm")
ALL_OPTIONS = str(Path(__file__).with_name("all-options.yml"))
# The scale-down guard accepts this exit status as proof that a node has left.
LEFT_STATUS = 78


def command(container, fields):
    """Returns the command that a kubelet would run, given the pod's fields."""
    values = {}
    for variable in container["env"]:
        match variable:
            case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                values[variable["name"]] = fields.get(path, "")
            case _:
                values[variable["name"]] = variable["value"]
    words = [re.sub(r"\$\((\w+)\)", lambda name: values[name[1]], word) for word in container["command"] + container.get("args", [])]
    return ["env", *(f"{name}={value}" for name, value in values.items()), *words]


def mount_secret(pod, secrets, folder):
    """Writes the keys of the Secret that a pod mounts to a new folder, and returns the places for `relocate`."""
    [volume] = [volume["secret"] for volume in pod["volumes"] if volume["name"] == "secrets"]
    [path] = [mount["mountPath"] for mount in pod["containers"][0]["volumeMounts"] if mount["name"] == "secrets"]
    folder.mkdir()
    for item in volume.get("items", [{"key": key, "path": key} for key in secrets]):
        (folder / item["path"]).write_text(secrets[item["key"]])
    return {f"{path}/": f"{folder}/"}


def relocate(words, places):
    """Replaces a container's paths with those of the lab."""
    pattern = "|".join(map(re.escape, places))
    return [re.sub(pattern, lambda path: str(places[path[0]]), word) for word in words]


def check_all_options(binary, objects, follower):
    """Runs the pods and both kinds of backup of the release "shop" with zones, with TLS only, and while the secret is being replaced."""
    nodes = objects["StatefulSet"]["spec"]["template"]["spec"]
    job = objects["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    [container], [backup] = nodes["containers"], job["containers"]
    for spec in (nodes, job):
        assert spec["securityContext"].items() >= {"runAsUser": 1234, "runAsNonRoot": True}.items()
        assert (spec["serviceAccountName"], spec["priorityClassName"]) == ("default", "system-cluster-critical")
    assert objects["StatefulSet"]["spec"]["template"]["metadata"]["annotations"] == {"team": "shop"}
    secrets = {"password": "pass word", "secret": "sesame"}
    with closing(Lab(3)) as lab:
        tls = Authority(lab.folder / "tls")
        settings = tls.folder / "settings"
        settings.write_text(settings.read_text().replace("DNS:localhost", "DNS:shop"))
        tls.sign("tls")
        for name in ("tls", "ca"):
            shutil.copy(tls.folder / f"{name}.pem", tls.folder / f"{name}.crt")
        places = {"dynamis-server": binary, "/tls/": f"{tls.folder}/", "s3://bucket": lab.folder / "bucket"}
        replaced = secrets | {"secret": "new", "previous-secret": secrets["secret"]}
        mounts = [mount_secret(nodes, replaced if at else secrets, lab.folder / f"secret-{at}") for at in range(3)]
        lab.set_names({f"shop-{at}.shop-nodes": lab.address(at) for at in range(3)} | {"shop": lab.address(0)})

        def pod(at, zone):
            fields = {"status.podIP": lab.address(at), "metadata.name": f"shop-{at}", "metadata.labels['topology.kubernetes.io/zone']": zone}
            return relocate(command(container, fields), places | mounts[at] | {"/data": lab.folder / f"data-{at}"})

        def ask(at, *words, port=6380):
            files = relocate(["--cacert", "/tls/ca.crt", "--cert", "/tls/tls.crt", "--key", "/tls/tls.key"], places)
            return run("redis-cli", "-h", lab.address(at), "-p", str(port), "--tls", *files, "-a", secrets["password"], *words, is_sure=False)

        def has_formed():
            for node in lab.nodes:
                assert node.process.poll() is None, node.lines()
            ready = {"members_up:3", "loading:0", "ring_phase:stable"}
            return all(ready <= set(ask(at, "INFO", "everything").split()) for at in range(3))

        refused = subprocess.run(lab.command(0, pod(0, "")), capture_output=True, text=True, timeout=60, check=False)
        assert refused.returncode and "this pod has no label" in refused.stderr, refused
        for at in range(3):
            lab.give_address(at, lab.address(at))
            Node(lab, at, pod(at, f"zone-{at}")).start()
        wait_until("the pods form a cluster", has_formed)
        for at in range(3):
            assert ask(at, "CONFIG", "GET", "zone").split() == ["zone", f"zone-{at}"]
        assert ask(0, "SET", "key", "value") == "OK\n"
        assert ask(1, "CONFIG", "GET", "hint-ttl-ms").split() == ["hint-ttl-ms", "86400000"]
        assert {"1800000", "yes"} <= set(ask(1, "CONFIG", "GET", "auto-forget-*").split())
        question = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "orders")
        wait_until("Sentinel returns a name and a TLS port", lambda: ".shop-nodes.store.svc\n6380" in ask(2, *question, port=26379))
        listening = {int(line.split()[3].rsplit(":", 1)[1]) for line in run(*lab.command(0, ["ss", "-Hltn"])).splitlines()}
        assert listening == {port["containerPort"] for port in container["ports"]}, listening
        places |= mount_secret(job, secrets, lab.folder / "job")
        run(*lab.command(0, relocate(command(backup, {}), places)))
        following = subprocess.Popen(lab.command(0, relocate(command(follower["containers"][0], {}), places)), start_new_session=True)
        try:
            wait_until("the Deployment saves an increment", lambda: any((lab.folder / "bucket").glob("backups/*.increment.toml")))
        finally:
            os.killpg(following.pid, signal.SIGKILL)
            following.wait()


def check(binary):
    try:
        programs = conda.install("kubernetes-helm")
    except conda.Unavailable as error:
        print(f"SKIPPED: the Helm chart: {error}")
        return
    helm = str(programs / "helm")
    everything = ["--values", ALL_OPTIONS, "--set=monitoring.podMonitor=true", f"--set-file=monitoring.rules={CONFIG}/alerts.yml"]
    following = [*everything, "--set=backup.followSeconds=1"]
    for options in ([], everything, following):
        subprocess.run([helm, "lint", "--strict", "--quiet", CHART, *options], check=True)
    for mistake in ("replicas=2", "replicaCount=5", "tls.enabled=true", "backup.repository=/backups"):
        done = subprocess.run([helm, "template", CHART, "--set", mistake], capture_output=True, text=True, check=False)
        assert "schema" in done.stderr, f"the chart accepts {mistake}"
    with tempfile.TemporaryDirectory() as folder:
        run("env", f"PATH={programs}:{os.environ['PATH']}", f"{CHART}/generate", folder)
        for name in ("kubernetes.yml", "kubernetes-backup.yml"):
            assert Path(folder, name).read_text() == (CONFIG / name).read_text(), f"{name} is outdated; run config/helm/generate"
    objects = {part["kind"]: part for part in yaml.safe_load_all(run(helm, "template", "shop", CHART, "--namespace=store", *everything))}
    assert objects["PrometheusRule"]["spec"] == yaml.safe_load((CONFIG / "alerts.yml").read_text())
    pods = objects["StatefulSet"]["spec"]["template"]
    separation = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": pods["metadata"]["labels"]}}
    assert pods["spec"]["affinity"]["podAntiAffinity"] == {"requiredDuringSchedulingIgnoredDuringExecution": [separation]}
    others = {part["kind"]: part for part in yaml.safe_load_all(run(helm, "template", "shop", CHART, "--namespace=store", *following))}
    assert "CronJob" not in others, "two backups would compete for the repository"
    check_all_options(binary, objects, others["Deployment"]["spec"]["template"]["spec"])
    print("== helm: the manifests are current, and pods and backups work with TLS and zones", flush=True)
