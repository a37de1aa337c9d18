"""Adds up the pages of a store's usage, and keeps only the largest folders in memory."""

from kvstore.cluster.model.usage import Amount, Folder, UsagePage


def _largest_first(folder: Folder) -> tuple[int, str]:
    return -folder.total_bytes, folder.prefix


class UsageReport:
    def __init__(self, prefix: str, limit: int) -> None:
        self.prefix = prefix
        self.kinds: dict[str, Amount] = {}
        self.outside_folders = Folder(prefix)
        self.folder_count = 0
        self.is_restricted = False
        self.down: tuple[str, ...] = ()
        self._limit = limit
        self._folders: dict[str, Folder] = {}

    @property
    def total(self) -> Amount:
        amounts = self.kinds.values()
        return Amount(sum(amount.count for amount in amounts), sum(amount.bytes for amount in amounts))

    def add(self, page: UsagePage) -> None:
        for kind, amount in page.kinds.items():
            self.kinds.setdefault(kind, Amount()).add(amount.count, amount.bytes)
        self.outside_folders.add(page.outside_folders)
        self.is_restricted |= page.is_restricted
        self.down = page.down
        for folder in page.folders:
            self.folder_count += folder.prefix not in self._folders
            self._folders.setdefault(folder.prefix, Folder(folder.prefix)).add(folder)
        if page.folders and len(self._folders) > 2 * self._limit:
            last = page.folders[-1].prefix
            unfinished = [folder for folder in self._folders.values() if last.startswith(folder.prefix)]
            self._folders = {folder.prefix: folder for folder in self._largest() + unfinished}

    def folders(self) -> list[Folder]:
        """Return the largest folders in descending order of size, each followed by its subfolders."""
        paths: list[list[Folder]] = [[]]
        for folder in sorted(self._largest(), key=lambda folder: folder.prefix):
            paths.append([*(parent for parent in paths[-1] if folder.prefix.startswith(parent.prefix)), folder])
        return [path[-1] for path in sorted(paths[1:], key=lambda path: list(map(_largest_first, path)))]

    def _largest(self) -> list[Folder]:
        return sorted(self._folders.values(), key=_largest_first)[: self._limit]
