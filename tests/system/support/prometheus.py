"""Prometheus, with the alerts of `deploy/monitoring`."""

import json
import urllib.request

from support.processes import ROOT, free_ports


class Prometheus:
    def __init__(self, cluster):
        targets = {"url": f"{cluster.nodes[0].url}/metrics/targets"}
        config = {
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "rule_files": [str(ROOT / "deploy/monitoring/alerts.yaml")],
            "scrape_configs": [{"job_name": "sage", "http_sd_configs": [targets]}],
        }
        port = free_ports()
        name = f"prometheus-{port}"
        (cluster.directory / f"{name}.json").write_text(json.dumps(config))

        self.address = f"127.0.0.1:{port}"
        files = [f"--config.file={name}.json", f"--storage.tsdb.path={name}"]
        cluster.processes.spawn(name, "prometheus", *files, f"--web.listen-address={self.address}")

    def firing(self):
        with urllib.request.urlopen(f"http://{self.address}/api/v1/alerts") as response:
            alerts = json.load(response)["data"]["alerts"]
        return [alert["labels"]["alertname"] for alert in alerts if alert["state"] == "firing"]
