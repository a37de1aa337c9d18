# A fresh Debian server for tests only: it runs systemd, and has Python 3.14 and a user with ssh access and sudo.
ARG PYTHON_IMAGE=python:3.14-slim
FROM ${PYTHON_IMAGE}
ENV container=docker
RUN apt-get update -qq \
    && apt-get purge -y -qq --autoremove python3 >/dev/null \
    && apt-get install -y -qq --no-install-recommends systemd dbus openssh-server sudo tcpdump >/dev/null \
    && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d \
    && systemctl mask systemd-binfmt.service proc-sys-fs-binfmt_misc.automount systemd-sysctl.service getty.target \
    && useradd --create-home --shell /bin/bash admin \
    && echo 'admin ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin
# systemd writes to the container's own control groups, and passes credentials through shared mounts.
CMD ["sh", "-ec", "umount -R /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; mount --make-rshared /; exec systemd"]
