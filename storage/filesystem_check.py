"""Functions that identify the file system on which a shared file or a data directory is stored.

Only Linux makes the file system of a path easy to look up, so it counts as unknown on other systems.
"""

import os
import re
from pathlib import Path

_MOUNTS = Path("/proc/self/mountinfo")
_NETWORK = re.compile(
    r"nfs\d?|cifs|smb\d?|smbfs|ncpfs|afs|coda|ceph|lustre|gpfs|beegfs|pvfs2|orangefs|glusterfs"
    r"|fuse\.(sshfs|glusterfs|ceph|ceph-fuse|s3fs|rclone|gcsfuse|goofys|davfs2?|moosefs|mfs|curlftpfs|seaweedfs)"
)
"""These file systems may keep a lock local to one host, lose it, or grant it twice."""
_COPY_ON_WRITE = frozenset({"btrfs", "zfs", "bcachefs", "nilfs2"})
"""These file systems need free space even to overwrite a block, so a node cannot reserve space for a full disk."""
_ESCAPE = re.compile(r"\\([0-7]{3})")
_RELIABLE_CTIME = frozenset({"ext4", "xfs", "btrfs", "tmpfs", "overlay"})


def network_file_system_of(path: str) -> str | None:
    """Return the type of the network file system that contains `path`, or None if it is local or unknown."""
    kind = _file_system_of(path)
    return kind if _NETWORK.fullmatch(kind) else None


def copy_on_write_file_system_of(path: str) -> str | None:
    """Return the type of the copy-on-write file system that contains `path`, or None if it is another or unknown."""
    kind = _file_system_of(path)
    return kind if kind in _COPY_ON_WRITE else None


def has_reliable_ctime(path: str) -> bool:
    """Return whether the file's file system is known to update the change time before each write changes any data."""
    return _file_system_of(path) in _RELIABLE_CTIME


def _file_system_of(path: str) -> str:
    """Return the file system type of the innermost, most recent mount that contains `path`, or "" if it is unknown."""
    try:
        mounts = _MOUNTS.read_text(errors="surrogateescape")
    except OSError:
        return ""
    path = os.path.realpath(path)
    best = kind = ""
    for line in mounts.splitlines():
        mount, dash, details = line.partition(" - ")
        fields = mount.split(" ")
        if not dash or len(fields) < 5:
            continue
        point = _ESCAPE.sub(lambda escape: chr(int(escape[1], 8)), fields[4])
        is_above = path == point or path.startswith(point.rstrip("/") + "/")
        if is_above and len(point) >= len(best):
            best = point
            kind = details.split(" ")[0]
    return kind
