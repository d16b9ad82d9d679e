"""Opens a gRPC channel to a node: over TLS with an API token, or anonymously to an open API."""

import grpc

# Only nodes have this name. PostgreSQL's certificates come from the same CA, so always verify it.
NODE_NAME = "node.quorate.internal"


def add_argument(parser):
    parser.add_argument("--config", metavar="FILE", help="hactl.toml from `hactl access add`, for a closed API")


def open_channel(endpoint, config):
    """Connects to HOST:PORT. `config` is the path of a hactl.toml with an API token, or None."""
    if config is None:
        return grpc.insecure_channel(endpoint)
    import tomllib  # Python 3.11 and later

    with open(config, "rb") as file:
        settings = tomllib.load(file)
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(settings["authority"].encode()),
        grpc.access_token_call_credentials(settings["key"]),
    )
    return grpc.secure_channel(endpoint, credentials, [("grpc.ssl_target_name_override", NODE_NAME)])
