"""Image references are read as containerd reads them."""

import pytest

from nodebake.protocol.images.image_names import containerd_name, containerd_names, parse, server_of

DIGEST = f"sha256:{'a' * 64}"


@pytest.mark.parametrize(
    ("reference", "full", "looked_up"),
    [
        ("nginx", "docker.io/library/nginx:latest", "docker.io/library/nginx:latest"),
        ("docker.io/nginx:1", "docker.io/library/nginx:1", "docker.io/library/nginx:1"),
        ("index.docker.io/nginx:1", "docker.io/library/nginx:1", "docker.io/library/nginx:1"),
        ("team/app:1", "docker.io/team/app:1", "docker.io/team/app:1"),
        ("Team/app:1", "Team/app:1", "Team/app:1"),
        ("localhost/app", "localhost/app:latest", "localhost/app:latest"),
        ("r.example:5000/app", "r.example:5000/app:latest", "r.example:5000/app:latest"),
        (f"r.example:5000/a/b@{DIGEST}", f"r.example:5000/a/b@{DIGEST}", f"r.example:5000/a/b@{DIGEST}"),
        (f"r.example/a/b:1.0@{DIGEST}", f"r.example/a/b:1.0@{DIGEST}", f"r.example/a/b@{DIGEST}"),
        (f"app:1.0@{DIGEST}", f"docker.io/library/app:1.0@{DIGEST}", f"docker.io/library/app@{DIGEST}"),
    ],
)
def test_references_are_completed_and_looked_up_as_containerd_does(reference: str, full: str, looked_up: str) -> None:
    assert str(parse(reference)) == full
    assert containerd_name(reference) == looked_up
    assert containerd_name(looked_up) == looked_up


def test_an_image_has_a_name_for_each_way_to_ask_for_it() -> None:
    assert containerd_names("app:1.0") == ["docker.io/library/app:1.0"]
    assert containerd_names(f"r.example/app@{DIGEST}") == [f"r.example/app@{DIGEST}"]
    assert containerd_names(f"r.example/app:1.0@{DIGEST}") == [f"r.example/app@{DIGEST}", "r.example/app:1.0"]


def test_docker_hub_is_served_by_another_host_than_its_name() -> None:
    assert server_of(parse("nginx").registry) == "registry-1.docker.io"
    assert server_of("r.example:5000") == "r.example:5000"
