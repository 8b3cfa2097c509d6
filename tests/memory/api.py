"""The methods of etcd's API, as the files in `protos/etcd` define them."""

import tempfile
from pathlib import Path

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from grpc_tools import protoc

from harness import ROOT, require


def _compile() -> dict[str, MethodDescriptor]:
    sources = [str(path) for path in sorted((ROOT / "protos/etcd").glob("*.proto"))]
    with tempfile.TemporaryDirectory() as directory:
        compiled = Path(directory) / "descriptors"
        code = protoc.main(["protoc", f"-I{ROOT}/protos", "--include_imports", f"-o{compiled}", *sources])
        require(code == 0, "the definitions compile")
        files = descriptor_pb2.FileDescriptorSet.FromString(compiled.read_bytes()).file
    pool = descriptor_pool.DescriptorPool()
    descriptors = [pool.AddSerializedFile(file.SerializeToString()) for file in files]
    services = [service for file in descriptors for service in file.services_by_name.values()]
    return {method.name: method for service in services for method in service.methods}


METHODS = _compile()


def path_of(method: str) -> str:
    return f"/{METHODS[method].containing_service.full_name}/{method}"


def encode_request(method: str, fields: dict[str, object]) -> bytes:
    return message_factory.GetMessageClass(METHODS[method].input_type)(**fields).SerializeToString()


def decode_response(method: str, encoded: bytes) -> Message:
    return message_factory.GetMessageClass(METHODS[method].output_type).FromString(encoded)
