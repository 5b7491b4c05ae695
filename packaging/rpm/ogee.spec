# Wraps the files that scripts/pack.sh has staged. The scripts are those of the Debian package.

# The program must stay the same as in the other files of the release.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_filedigest_algorithm 8
%global _binary_payload %{?ogee_trial:w1}%{!?ogee_trial:w19}.zstdio
%global _buildhost localhost
%global __requires_exclude ^/usr/bin/pkg-config$

Name: ogee
Version: %{ogee_version}
Release: 1
Summary: Replicated block storage for virtual machines
License: Apache-2.0
Requires: systemd
Recommends: e2fsprogs, util-linux
Requires(post,preun,postun): coreutils, diffutils, findutils, grep, sed, systemd
Suggests: libvirt-daemon, qemu-img, smartmontools, virt-install, xorriso

%description
Disks of virtual machines are volumes, kept on three hosts. Machines use them
over vhost-user (QEMU, libvirt), other hosts over NBD or NVMe/TCP.

This package has all daemons and the command ogee. Installing it starts
nothing: `ogee setup` makes a cluster, or lets this host join one.

%install
mkdir -p "%{buildroot}"
cp -al "%{ogee_root}"/* "%{buildroot}"

# In these scripts, $1 is the number of versions that are installed afterwards.
%post
if [ "$1" = 1 ]; then set -- configure; else set -- configure older; fi
%include %{ogee_scripts}/postinst

%preun
[ "$1" = 0 ] || exit 0
set -- remove
%include %{ogee_scripts}/prerm

%postun
[ "$1" = 0 ] || exit 0
set -- remove
%include %{ogee_scripts}/postrm

%files
# Not a configuration file: libvirt would also run an ogee.rpmnew or ogee.rpmsave.
/etc/libvirt/hooks/qemu.d/ogee
/usr/bin/*
/usr/include/*
/usr/lib/ogee
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/lib/tmpfiles.d/*
/usr/lib/udev/rules.d/*
/usr/lib64/libogee.*
/usr/lib64/pkgconfig/*
/usr/share/bash-completion/completions/*
/usr/share/doc/ogee
/usr/share/fish/vendor_completions.d/*
/usr/share/man/man1/*
/usr/share/ogee
/usr/share/zsh/site-functions/*
