# Checks ACLs and extended attributes in /mnt/shared, in the guest:  sh guest-acls.sh [create]
set -eux
as_user() { user=$1; shift; setpriv --reuid "$user" --regid "$user" --clear-groups "$@"; }
cd /mnt
if [ "${1:-}" = create ]; then
    mkdir -m 750 shared
    echo secret >shared/file
    chmod 640 shared/file
    setfacl -m u:4242:rx,d:u:4242:rw shared
    setfacl -m u:4242:r shared/file
    echo new >shared/inherits
    setfattr -n user.colour -v blue shared/file
    setfattr -n trusted.origin -v 0x00ff10 shared/file
fi
[ "$(as_user 4242 cat shared/file)" = secret ]
if as_user 4243 cat shared/file; then exit 1; fi
if as_user 4242 sh -c 'echo x >>shared/file'; then exit 1; fi
as_user 4242 sh -c 'echo more >>shared/inherits'
getfacl --numeric shared/file | grep -x user:4242:r--
[ "$(getfattr --only-values -n user.colour shared/file)" = blue ]
getfattr -e hex -n trusted.origin shared/file | grep -x trusted.origin=0x00ff10
