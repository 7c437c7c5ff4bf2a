"""Each Dask worker has its own copy of an uploaded module, but a host's workers share its nodes."""

from __future__ import annotations

from dask_hosts import start_host, start_scheduler
from test_data_and_code import create_executor, read_rate


def test_workers_of_one_host_share_a_node_with_an_uploaded_module(tmp_path):
    (module := tmp_path / "source" / "shared_rates.py").parent.mkdir()
    with start_scheduler() as client, start_host(client, tmp_path, workers=2):
        client.wait_for_workers(2, timeout=90)
        with create_executor(client, nodes=1) as pool:
            for rate in (1, 2):
                module.write_text(f"RATE = {rate}")
                client.upload_file(str(module))
                workers = [pool.at(host=name) for name in pool.hosts * 2]
                results = {one.submit(read_rate, module.stem).result() for one in workers}
                assert [found for found, _ in results] == [rate]
