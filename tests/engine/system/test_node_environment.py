"""The variables that a service or an on-demand node inherits."""

import pytest

from exo_cli.engine.system.node_environment import (
    select_minimal_variables,
    select_service_variables,
    select_setting_variables,
)


@pytest.mark.parametrize("select", [select_service_variables, select_setting_variables, select_minimal_variables])
@pytest.mark.parametrize("backend", ["CUDA", "HIP", "ROCR", "GGML_VK"])
def test_empty_list_of_gpus_is_a_setting(select, backend):
    hiding = {f"{backend}_VISIBLE_DEVICES": ""}
    assert select(hiding | {"SSL_CERT_FILE": ""}) == hiding
    assert select({}) == {}
