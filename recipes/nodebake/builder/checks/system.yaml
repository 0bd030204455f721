# What a machine has before the artifact comes, written out so that a typo in an overlay is found. Read by closure.py. The
# README lists what an operator has to know of it.

# Folders and files.
paths: >-
  / /bin /etc /etc/cloud /etc/cloud/cloud-init.disabled /etc/containerd /etc/fstab /etc/group /etc/hostname
  /etc/hosts /etc/machine-id /etc/nftables.conf /etc/nodebake-trust/*.pub /etc/os-release /etc/passwd /etc/profile.d /etc/resolv.conf /etc/ssh
  /etc/ssl/certs /etc/sysctl.d /etc/systemd/system /home /lib /lib/modules /opt /root /sbin /usr /usr/bin /usr/lib
  /usr/lib/modules /usr/lib/systemd/system /usr/local/bin /usr/local/lib /usr/local/sbin
  /usr/sbin /usr/share /var /var/lib /var/log

# Programs, wherever on the PATH.
programs: >-
  awk base32 base64 basename bash blkdiscard blkid blockdev cat chattr chgrp chmod chown chpasswd chroot chrt cksum cmp
  comm cp cut date dd df diff dirname dmesg du echo env expand expr fallocate false fgrep find findmnt
  flock fmt fold getent getopt grep groupadd groups gzip head hostname hostnamectl id install ionice ip journalctl
  kill killall5 link ln logger login losetup ls lsblk md5sum mkdir mkfifo mknod mktemp modprobe more mount mountpoint mv
  nice nohup nologin nproc nsenter od openssl paste pathchk perl pidof printenv printf ps pwconv pwd python3 readlink realpath renice rm rmdir
  runuser sed seq setpriv setsid sh sha1sum sha256sum sha512sum shuf sleep sort split stat stty su sum swapoff swapon
  sync sysctl systemctl systemd-analyze systemd-cat systemd-detect-virt systemd-notify systemd-run systemd-sysusers
  systemd-tmpfiles tac tail tar taskset tee test timedatectl timeout touch tr true truncate tty udevadm umount uname
  unexpand uniq unlink unshare useradd usermod users wc wdctl which whoami xargs yes zcat

# Units, and what cloud-init, dbus and ssh bring.
units: >-
  basic.target chrony.service chronyd.service cloud-config.service cloud-config.target cloud-final.service cloud-init-local.service
  cloud-init-main.service cloud-init-network.service cloud-init.service cloud-init.target cryptsetup.target
  dbus.service dbus.socket default.target emergency.target final.target getty.target graphical.target halt.target
  initrd.target kexec.target local-fs-pre.target local-fs.target multi-user.target network-online.target
  network-pre.target network.target nss-lookup.target nss-user-lookup.target paths.target poweroff.target
  reboot.target remote-fs.target rescue.target shutdown.target sleep.target slices.target sockets.target ssh.service
  sshd.service swap.target sysinit.target system.slice systemd-journald.service systemd-logind.service
  systemd-modules-load.service systemd-networkd-wait-online.service systemd-networkd.service
  systemd-random-seed.service systemd-remount-fs.service systemd-sysctl.service systemd-sysusers.service
  systemd-time-wait-sync.service systemd-timesyncd.service systemd-tmpfiles-setup.service systemd-udev-settle.service
  systemd-udevd.service time-set.target time-sync.target timers.target umount.target

# Made on the machine: by the kernel, by units (StateDirectory=, RuntimeDirectory=), by the daemons themselves. The last
# three may stay empty or are the operator's own.
runtime: >-
  /dev /proc /run /sys /tmp /var/lib/cloud /var/lib/containerd /var/lib/etcd /var/lib/kube-controller-manager /var/lib/systemd/timesync
  /var/lib/kubelet /var/lib/nodebake /var/lib/nodebake-logs /var/lib/nodebake-time /var/log/containers /var/log/kubernetes /var/log/pods
  /etc/cni/net.d /etc/containerd/certs.d /etc/containerd/conf.d /var/lib/nodebake-blobs
