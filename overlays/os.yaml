# The operating system image: Debian 13's packages, unpacked without running their scripts. overlays/os/ has further files.
# {arch} is amd64 or arm64. {kernel} is the same, with rt- in front for `operatingSystem.kernel: realtime`.
packages: # with their dependencies
  - "?essential"
  - apparmor
  - ca-certificates
  - cloud-init
  - dbus
  - kmod
  - libpam-systemd
  - linux-sysctl-defaults
  - login
  - mount
  - netplan.io
  - openssh-server
  - openssl
  - passwd
  - sudo
  - systemd-resolved
  - systemd-sysv
  - systemd-timesyncd
  - udev
  # installation and encryption
  - age
  - cryptsetup-bin
  - dosfstools
  - e2fsprogs
  - efibootmgr
  - fdisk
  - libtss2-esys-3.0.2-0t64
  - libtss2-rc0t64
  - mdadm
  - systemd-cryptsetup
  - systemd-repart
  # volumes
  - nfs-common
  - open-iscsi
  - xfsprogs
  # for administrators
  - bind9-dnsutils
  - curl
  - dmidecode
  - iproute2
  - iputils-ping
  - less
  - nano
  - pciutils
  - procps
  - smartmontools
  - tcpdump
  - vim-tiny
  # the kernel, and the firmware of network cards and storage adapters
  - linux-image-{kernel}
  - firmware-bnx2
  - firmware-bnx2x
  - firmware-intel-misc
  - firmware-misc-nonfree
  - firmware-qlogic
  - firmware-realtek
# Dependencies that are left out, unless extraPackages needs them. Only xfs_scrub needs libicu.
omitted: [apt, "libapt-*", sqv, "initramfs-tools*", "dracut*", "*klibc*", "libicu*", "systemd-boot*", locales, libc-l10n]
boot: [busybox-static, shim-signed, "grub-efi-{arch}-signed"] # one file of each is used
microcode: {amd64: [amd64-microcode, intel-microcode], arm64: []} # only in the initrd
# Paths that are removed before extraPackages are unpacked.
removed:
  - boot/System.map-*
  - etc/cron.*
  - etc/security/limits.d/10-coredump-debian.conf # contradicts core.conf
  - usr/lib/*/gconv
  - usr/lib/binfmt.d/python*
  - usr/lib/linux-image-*
  - usr/lib/modules/*/dtb
  - usr/lib/udev/hwdb.d
  - usr/sbin/xfs_scrub*
  - usr/lib/systemd/system-generators/systemd-ssh-generator # would offer SSH on vsock
  - usr/lib/systemd/system-generators/systemd-sysv-generator
  - usr/lib/systemd/system-generators/systemd-gpt-auto-generator # would mount the ESP
  - usr/share/bash-completion
  - usr/share/info
  - usr/share/lintian
  - usr/share/locale
  - usr/share/man
  - usr/share/zsh
  # Servers have no radio, sound or camera. The console uses the firmware's frame buffer.
  - usr/lib/firmware/rtl_bt
  - usr/lib/firmware/rtlwifi
  - usr/lib/firmware/rtw8*
  - usr/lib/firmware/dvb*
  - usr/lib/modules/*/kernel/drivers/accel
  - usr/lib/modules/*/kernel/drivers/bluetooth
  - usr/lib/modules/*/kernel/drivers/comedi
  - usr/lib/modules/*/kernel/drivers/gpu
  - usr/lib/modules/*/kernel/drivers/iio
  - usr/lib/modules/*/kernel/drivers/isdn
  - usr/lib/modules/*/kernel/drivers/media
  - usr/lib/modules/*/kernel/drivers/net/can
  - usr/lib/modules/*/kernel/drivers/net/wireless
  - usr/lib/modules/*/kernel/drivers/staging
  - usr/lib/modules/*/kernel/net/batman-adv
  - usr/lib/modules/*/kernel/net/bluetooth
  - usr/lib/modules/*/kernel/net/mac80211
  - usr/lib/modules/*/kernel/net/wireless
  - usr/lib/modules/*/kernel/sound
  # The CIS benchmark: a pod or a device could make the kernel load this rarely used code.
  - usr/lib/modules/*/kernel/drivers/firewire
  - usr/lib/modules/*/kernel/fs/freevxfs
  - usr/lib/modules/*/kernel/fs/hfs*
  - usr/lib/modules/*/kernel/fs/jffs2
  - usr/lib/modules/*/kernel/net/atm
  - usr/lib/modules/*/kernel/net/can
  - usr/lib/modules/*/kernel/net/dccp
  - usr/lib/modules/*/kernel/net/rds
  - usr/lib/modules/*/kernel/net/tipc
# Debian's AppArmor profiles that stay. A hundred others are for programs that the image lacks, and delay each start.
profiles: [lsb_release, unix-chkpwd, unprivileged_userns]
# The rest is what the scripts of the packages would have done.
copies:
  etc/group: usr/share/base-passwd/group.master
  etc/idmapd.conf: usr/share/nfs-common/conffiles/idmapd.conf
  etc/nfs.conf: usr/share/nfs-common/conffiles/nfs.conf
  etc/nsswitch.conf: usr/share/libc-bin/nsswitch.conf
  etc/passwd: usr/share/base-passwd/passwd.master
  etc/profile: usr/share/base-files/profile
links:
  etc/resolv.conf: ../run/systemd/resolve/stub-resolv.conf
  usr/bin/awk: mawk
  usr/bin/editor: nano
  usr/bin/nc: nc.openbsd
  usr/bin/pager: less
  usr/bin/vi: vim.tiny
  usr/bin/which: which.debianutils
  usr/libexec/kubernetes: ../../var/lib/kubernetes-libexec # the kubelet and Calico create folders there
  var/lib/dpkg/status: ../../../usr/lib/nodebake/dpkg-status # /var outlives the image
  var/lock: ../run/lock
  var/run: ../run
modes:
  etc/skel/.bash_logout: 0640
  etc/skel/.bashrc: 0640
  etc/skel/.profile: 0640
  etc/ssh/sshd_config: 0600
  etc/sudoers: 0440
folders: [home, mnt, opt, srv, usr/local, var/lib/kubernetes-libexec, var/log/journal]
# Debian would also enable these units:
#   cloud-init-hotplugd, dpkg-db-backup, e2scrub*, *xfs_scrub*: no cloud, no dpkg, no root on LVM, and no xfs_scrub
#   mdcheck_*, mdmonitor-oneshot, smartmontools: the monitors report by mail, and the mirror is not scrubbed
#   nfs-blkmap, nfs-client, open-iscsi, rpcbind: the kubelet attaches volumes, and mount.nfs starts rpcbind on demand
#   sshd-keygen: cloud-init writes the host keys
#   systemd-time-wait-sync: a site may have no time server
enabled:
  - apparmor.service
  - cloud-config.service
  - cloud-final.service
  - cloud-init-local.service
  - cloud-init-main.service
  - cloud-init-network.service
  - fstrim.timer
  - getty@tty1.service
  - iscsid.socket
  - nodebake-mirror.service
  - remote-fs.target
  - ssh.service
  - systemd-networkd.service
  - systemd-pstore.service
  - systemd-resolved.service
  - systemd-timesyncd.service
  - update-ca-certificates.service
masked: [ldconfig.service, mdmonitor.service, systemd-hwdb-update.service, systemd-firstboot.service]
