# The storage type `ogee` of Proxmox VE 9 (docs/guide/proxmox.md).
#
# A storage is a folder of volumes. The host's daemon exports each active volume on an NBD socket.
# Proxmox does not pair its activations and deactivations, so a change must keep these rules:
#
# - An export that a process of this node uses is never ended.
# - A forgotten export on another node does not keep a VM from its disks.
# - A volume is taken from another node only by a live migration, or if `check_ownership` agrees.
# - A volume belongs to the VM in its name. Every export that writes says so.
package PVE::Storage::Custom::OgeePlugin;

use v5.36;

use Digest::SHA qw(sha256_hex);
use Fcntl qw(:flock SEEK_SET);
use IO::File;
use JSON qw(decode_json);
use List::Util qw(any first min);
use Time::HiRes qw(sleep);

use PVE::Cluster;
use PVE::INotify;
use PVE::Tools;

use parent 'PVE::Storage::Plugin';

# The test overrides these three, to simulate two nodes on one machine. `ogee` runs without the
# caller's environment and working folder, which could select another cluster than the daemon's.
our @OGEE = qw(/usr/bin/env --ignore-environment --chdir=/ /usr/bin/ogee);
our $RUN_DIR = '/run';
our $NODES_DIR = '/etc/pve/nodes';

use constant {
    # Exit codes of `ogee`.
    NOT_FOUND => 3,
    CONFLICT => 4,
    # The snapshot that holds the content of a template's disk. Proxmox lets no user choose such a
    # name.
    BASE_SNAPSHOT => '__base__',
    # Proxmox holds the lock of a shared storage for at most a minute.
    COMMAND_SECONDS => 50,
    # A short timeout, because one process asks all storages for their status in turn.
    STATUS_SECONDS => 10,
    # How long to wait for a disk to be closed. QEMU and swtpm may close it just after Proxmox has
    # moved on to deactivating it.
    CLOSE_SECONDS => 2,
    # Practically forever, so that a guest waits while the daemon is down instead of getting IO
    # errors.
    RECONNECT_SECONDS => 365 * 24 * 3600,
};

# Running commands

# Returns the answer of `ogee`, or undef for an exit code in `allow`. Dies with any other error.
my sub ogee ($arguments, %options) {
    my $output = '';
    my $last_error = 'it ended without a message';
    my $code = PVE::Tools::run_command(
        [@OGEE, '--json', @$arguments],
        timeout => $options{timeout} // COMMAND_SECONDS,
        noerr => 1,
        outfunc => sub ($line) { $output .= $line },
        errfunc => sub ($line) { $last_error = $line },
    );
    # The match untaints the output, because Proxmox runs in taint mode. We trust `ogee`.
    return decode_json(($output =~ /(.*)/s)[0]) if $code == 0;
    return undef if any { $_ == $code } ($options{allow} // [])->@*;
    die 'ogee: ' . (eval { decode_json($last_error)->{error}{message} } // $last_error) . "\n";
}

my sub daemon ($arguments, %options) {
    return ogee([@$arguments, '--control', "$RUN_DIR/ogee/host.control"], %options);
}

my sub poll ($seconds, $is_done) {
    for (1 .. 4 * $seconds) {
        return 1 if $is_done->();
        sleep 0.25;
    }
    return $is_done->();
}

my sub read_file ($path) {
    open(my $file, '<', $path) or return undef;
    local $/;
    return scalar <$file>;
}

# Names

my $WORD = qr/[A-Za-z0-9_][A-Za-z0-9_.-]*/;
my $VOLNAME = qr/\A((vm|base)-([0-9]+)-$WORD)\z/;

my sub checked ($name) {
    $name =~ /\A($WORD)\z/ or die "Ogee does not allow the name '$name'\n";
    return $1;
}

sub parse_volname ($class, $volname) {
    my ($name, $kind, $vmid) = $volname =~ $VOLNAME
        or die "'$volname' is not the name of a disk, such as vm-100-disk-0\n";
    # A linked clone's name does not include its template, because the clone can outlive the
    # template.
    return ('images', $name, $vmid, undef, undef, $kind eq 'base', 'raw');
}

my sub owner_of ($volname) { (__PACKAGE__->parse_volname($volname))[2] }
my sub owner_id ($volname) { 'proxmox-' . owner_of($volname) }
my sub is_base ($volname) { (__PACKAGE__->parse_volname($volname))[5] }
my sub folder ($scfg) { checked($scfg->{'ogee-folder'}) }
my sub pool ($scfg) { checked($scfg->{'ogee-pool'} // 'default') }

my sub ogee_name ($scfg, $volname, $snap = undef) {
    my $name = (__PACKAGE__->parse_volname($volname))[1];
    return folder($scfg) . "/$name" . ($snap ? '@' . checked($snap) : '');
}

# A template is read through its snapshot, which any number of nodes may do at once.
my sub snapshot_to_read ($volname, $snap) { $snap || (is_base($volname) ? BASE_SNAPSHOT : undef) }

my sub socket_prefix () { "$RUN_DIR/ogee/pve+" }

# Proxmox asks for a path before the volume exists, so it depends on the name alone.
my sub socket_of ($scfg, $volname, $snap = undef) {
    my $name = ogee_name($scfg, $volname, $snap) =~ tr{/}{+}r;
    # The path of a socket has at most 107 bytes.
    $name = substr(sha256_hex($name), 0, 32) if length($name) > 48;
    return socket_prefix() . "$name.nbd";
}

# The volume or snapshot as `ogee` describes it.
my sub look_up ($scfg, $volname, $snap = undef, %options) {
    my $name = ogee_name($scfg, $volname);
    return ogee([qw(volume show), $name], %options) if !$snap;
    my $found = first { $_->{name} eq $snap } ogee([qw(snapshot ls), $name], %options)->@*;
    return $found // die "$name has no snapshot '$snap'\n";
}

# Who may have a volume

# The VMs that own the volume or name it in their configuration, each as {node, vmid}.
my sub vms_of ($storeid, $volname) {
    my @vms;
    for my $path (glob "$NODES_DIR/*/qemu-server/*.conf") {
        my ($node, $vmid) = $path =~ m{([^/]+)/qemu-server/([0-9]+)\.conf\z} or next;
        my $config = read_file($path) // die "cannot read $path: $!; try again\n";
        push @vms, { node => $node, vmid => $vmid }
            if $vmid == owner_of($volname)
            || $config =~ /^\w+:.*[ ,=]\Q$storeid:$volname\E(?:,|$)/m;
    }
    return @vms;
}

# Whether any client holds the volume. The forgotten export of a cancelled migration counts too.
my sub has_client ($volume) { $volume->{attached} || $volume->{migration} }

# Dies unless this node may take the volume from its client. Proxmox runs a VM only on the node that
# has its configuration, and moves the configuration only after it has stopped the VM or fenced its
# node. So if all VMs of the volume are on this node, the client is a forgotten export or a dead
# node.
my sub check_ownership ($storeid, $volname, $volume) {
    # Without a quorum, our copy of the configurations may be old.
    PVE::Cluster::check_cfs_quorum();
    my @vms = vms_of($storeid, $volname);
    my $client = $volume->{attached_by} || $volume->{migration}{to};
    my $problem = "$volume->{path} is attached by $client";
    my $other = first { $_->{node} ne PVE::INotify::nodename() } @vms;
    die "$problem, and belongs to VM $other->{vmid} on node $other->{node}\n" if $other;
    die "$problem, and belongs to no VM; do this on that host\n" if !@vms;
}

# Exports

my sub exports (%options) { daemon([qw(volume attached)], %options)->@* }

my sub private_dir () {
    my $dir = "$RUN_DIR/ogee-proxmox";
    mkdir($dir, 0700) or $!{EEXIST} or die "cannot create $dir: $!\n";
    return $dir;
}

# Keeps `end_dead_exports` from ending an export that an activation has just replaced.
my sub lock_exports ($mode) {
    open(my $lock, '>>', private_dir() . '/lock') or die "cannot open the lock of exports: $!\n";
    return flock($lock, $mode) ? $lock : undef;
}

# Where `map_volume` shows an export as a file.
my sub file_of ($socket) { private_dir() . '/' . ($socket =~ s{.*/}{}r) . '.raw' }

# Undoes `map_volume`. Returns false if a process has the file open.
my sub unmap ($socket) {
    my $file = file_of($socket);
    if (read_file('/proc/self/mounts') =~ / \Q$file\E /) {
        my %options = (noerr => 1, errfunc => sub { }, timeout => COMMAND_SECONDS);
        return 0 if PVE::Tools::run_command(['umount', $file], %options) != 0;
    }
    if (my ($pid) = (read_file("$file.pid") // '') =~ /([0-9]+)/) {
        my $has_ended = sub { (read_file("/proc/$pid/cmdline") // '') !~ /\Q$file.pid\E/ };
        kill('TERM', $pid) if !$has_ended->();
        poll(COMMAND_SECONDS, $has_ended) or die "qemu-storage-daemon $pid does not end\n";
    }
    unlink($file, "$file.pid");
    return 1;
}

# Ends this node's export, if there is one. Returns false if a process uses it.
my sub end_export ($socket, %options) {
    return 0 if !unmap($socket);
    return daemon([qw(volume detach --socket), $socket], %options, allow => [NOT_FOUND, CONFLICT])
        || !any { $_->{socket} eq $socket } exports(%options);
}

# Ends the exports that no longer have their volume. Proxmox does not always deactivate them, so
# they would pile up.
my sub end_dead_exports (%options) {
    my $lock = lock_exports(LOCK_EX | LOCK_NB) or return;
    for my $export (exports(%options)) {
        next if index($export->{socket}, socket_prefix()) != 0;
        next if $export->{state} !~ /^(?:fenced|refused|waiting)$/;
        end_export($export->{socket}, %options);
    }
}

# Detaches the volume on all nodes, or dies. Returns its `id:N` for the next step, because its name
# could pass to another volume meanwhile.
my sub detach_everywhere ($storeid, $scfg, $volname, %options) {
    poll(CLOSE_SECONDS, sub { end_export(socket_of($scfg, $volname)) })
        or die "$storeid:$volname is in use on this node\n";
    my $volume = look_up($scfg, $volname, undef, %options) or return undef;
    my $id = "id:$volume->{id}";
    my $owner = $volume->{owner};
    die "$volume->{path} belongs to $owner->{kind} $owner->{name}; if that needs it no more: "
        . "ogee volume hand-over $id --to-nobody\n"
        if $owner && $owner->{kind} ne 'mapping' && $owner->{id} ne owner_id($volname);
    if (has_client($volume)) {
        check_ownership($storeid, $volname, $volume);
        ogee([qw(volume detach --force), $id]);
    }
    return $id;
}

# The storage

# Proxmox refuses an API version above its own, and warns of a lower one. This plugin works with 12
# to 15.
sub api { min(PVE::Storage->APIVER, 15) }

sub type { 'ogee' }

# Declare the type as shared. Otherwise a migration would copy each disk, and delete the original
# with its snapshots.
push @PVE::Storage::Plugin::SHARED_STORAGE, type();

sub plugindata {
    return {
        content => [{ images => 1 }, { images => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

sub properties {
    my %name = (type => 'string', pattern => '[A-Za-z0-9_][A-Za-z0-9_.-]*');
    return {
        'ogee-folder' => { %name, description => 'Top folder or tenant, for this storage alone.' },
        'ogee-pool' => { %name, description => 'Pool of new disks.', default => 'default' },
        'ogee-key' => { %name, description => 'Name of the key that encrypts new disks.' },
    };
}

sub options {
    return {
        'ogee-folder' => { fixed => 1 },
        'ogee-key' => { optional => 1 },
        map { $_ => { optional => 1 } } qw(ogee-pool bwlimit content disable format nodes shared),
    };
}

sub activate_storage ($class, $storeid, $scfg, @) {
    die "Ogee's daemon does not run on this node: systemctl enable --now ogee-host\n"
        if !-S "$RUN_DIR/ogee/host.control";
    return 1;
}

sub deactivate_storage { 1 }

sub status ($class, $storeid, $scfg, @) {
    my %options = (timeout => STATUS_SECONDS);
    my $pool = first { $_->{name} eq pool($scfg) } ogee([qw(pool ls)], %options)->@*;
    die "Ogee has no pool '" . pool($scfg) . "'; see: ogee pool ls\n" if !$pool;
    my $tenant = first { $_->{name} eq folder($scfg) } ogee([qw(tenant ls)], %options)->@*;
    # Clean up here, because this is the only call that Proxmox makes regularly.
    end_dead_exports(%options);

    my $total = $pool->{usable_capacity_bytes};
    my $free = $pool->{available_bytes};
    # Show the pool's capacity or the tenant's quota, whichever will be reached first.
    my $quota = $tenant && $tenant->{quota}{bytes};
    if (defined $quota && $quota - $tenant->{bytes} < $free) {
        $total = $quota;
        $free = $quota - min($quota, $tenant->{bytes});
    }
    return ($total, $free, $total - $free, 1);
}

# Volumes

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snap = undef, @) {
    my @features =
        $snap ? qw(clone copy)
        : is_base($volname) ? qw(clone copy sparseinit)
        : qw(copy rename snapshot sparseinit template);
    return (any { $_ eq $feature } @features) ? 1 : undef;
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my @images;
    # The first volume creates the folder.
    for my $volume ((ogee([qw(volume ls), folder($scfg)], allow => [NOT_FOUND]) // [])->@*) {
        next if $volume->{folder};
        my ($name, undef, $owner) = ($volume->{path} =~ s{.*/}{}r) =~ $VOLNAME or next;
        my $volid = "$storeid:$name";
        next if $vollist ? !any { $_ eq $volid } @$vollist : defined $vmid && $vmid != $owner;
        push @images, {
            volid => $volid,
            vmid => $owner,
            format => 'raw',
            size => $volume->{size_bytes},
            ctime => int($volume->{created_unix_ms} / 1000),
        };
    }
    return \@images;
}

sub volume_size_info ($class, $scfg, $storeid, $volname, $timeout = undef, @) {
    my $volume = look_up($scfg, $volname, undef, timeout => $timeout);
    return $volume->{size_bytes} if !wantarray;
    my $ctime = int($volume->{created_unix_ms} / 1000);
    return ($volume->{size_bytes}, 'raw', $volume->{data_bytes} // 0, undef, $ctime);
}

# The volumes that were created on this node for an incoming migration, as socket => disk id. A live
# migration from local storage mirrors the disks into new volumes, which the VM's start allocates
# before it sets PVE_MIGRATED_FROM. They have no client at the source, so they are attached
# normally.
my %made_here;

# The marker file of a volume that was just imported. In such a migration, another process imports
# the TPM's state and the cloud-init disk, so `%made_here` lacks them. The name has the attach
# epoch, so the next attach of the volume on any node invalidates the marker.
my sub import_marker ($volume) {
    return private_dir() . "/imported-$volume->{disk_id}-$volume->{attach_epoch}";
}

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $name, $kib, @) {
    die "Ogee stores raw disks, not $format\n" if $format ne 'raw';
    $name ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    die "the name '$name' must begin with vm-$vmid-\n" if $name !~ /\Avm-\Q$vmid\E-/;
    # Keep the size exact, even if it ends in half a KiB, because QEMU mirrors only between disks of
    # equal size.
    my $bytes = checked(sprintf('%.0f', $kib * 1024));
    my @options = ('--size', "${bytes}B", '--pool', pool($scfg));
    push @options, '--encrypt', checked($scfg->{'ogee-key'}) if defined $scfg->{'ogee-key'};
    my $volume = ogee([qw(volume create), ogee_name($scfg, $name), @options]);
    $made_here{socket_of($scfg, $name)} = $volume->{disk_id};
    return $name;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my $id = detach_everywhere($storeid, $scfg, $volname, allow => [NOT_FOUND]);
    ogee([qw(volume rm --with-snapshots), $id]) if $id;
    return undef;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid, $new_name = undef, @) {
    $new_name ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    my $new_path = ogee_name($scfg, $new_name);
    my $id = detach_everywhere($storeid, $scfg, $volname);
    # In this order, an interrupted call leaves a disk that the VM in its name can activate.
    ogee([qw(volume hand-over --to-nobody), $id]);
    ogee([qw(volume rename), $id, $new_path]);
    return "$storeid:$new_name";
}

sub create_base ($class, $storeid, $scfg, $volname, @) {
    die "$storeid:$volname is a template's disk already\n" if is_base($volname);
    my $base = $volname =~ s/\Avm-/base-/r;
    my $id = detach_everywhere($storeid, $scfg, $volname);
    # Replace any existing snapshot: an interrupted call may have left it, and the VM may have run
    # since.
    ogee([qw(snapshot rm), "$id\@" . BASE_SNAPSHOT], allow => [NOT_FOUND]);
    ogee([qw(snapshot create), "$id\@" . BASE_SNAPSHOT]);
    ogee([qw(volume rename), $id, ogee_name($scfg, $base)]);
    return $base;
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snap = undef, @) {
    $snap = snapshot_to_read($volname, $snap)
        // die "a linked clone needs a template or a snapshot\n";
    die "$volname is not encrypted, so a linked clone would not be either; make a full clone\n"
        if defined $scfg->{'ogee-key'} && !defined look_up($scfg, $volname)->{key};
    my $name = $class->find_free_diskname($storeid, $scfg, $vmid);
    ogee(['volume', 'clone', ogee_name($scfg, $volname, $snap), ogee_name($scfg, $name)]);
    return $name;
}

my sub qmp (@command) { PVE::QemuServer::Monitor::mon_cmd(@command) }

# The NBD clients of the volume in this node's QEMUs, each as {vmid, name}.
my sub nodes_to_grow ($storeid, $scfg, $volname) {
    # Load these late, because qemu-server itself loads the storage plugins.
    require PVE::QemuServer::Helpers;
    require PVE::QemuServer::Monitor;
    my $socket = socket_of($scfg, $volname);
    my @nodes;
    for my $vmid (map { $_->{vmid} } vms_of($storeid, $volname)) {
        next if !PVE::QemuServer::Helpers::vm_running_locally($vmid);
        for my $node (qmp($vmid, 'query-named-block-nodes')->@*) {
            next if $node->{drv} ne 'nbd' || index($node->{file}, $socket) < 0;
            # A generated node name means that QEMU opened the disk by its `path`, without a
            # reconnect-delay, so it would not survive the reconnect that a resize needs.
            die "VM $vmid has a machine version below 10.0; shut it down to grow its disk\n"
                if $node->{'node-name'} =~ /\A#/;
            push @nodes, { vmid => $vmid, name => $node->{'node-name'} };
        }
    }
    return @nodes;
}

sub volume_resize ($class, $scfg, $storeid, $volname, $bytes, $running = 0, $snap = undef, @) {
    die "a template or snapshot cannot grow; grow a clone\n" if snapshot_to_read($volname, $snap);
    my @nodes = $running ? nodes_to_grow($storeid, $scfg, $volname) : ();
    # End the export first, because it would show the old size for a moment.
    end_export(socket_of($scfg, $volname)) if !$running;
    ogee([qw(volume resize), ogee_name($scfg, $volname), '--size', checked($bytes) . 'B']);

    # Proxmox sends block_resize next, so QEMU must know the new size by then. NBD reports the size
    # only on a new connection. The daemon closes the old one, but QEMU notices that only at an IO,
    # and the guest may be idle. So make QEMU read.
    for my $node (@nodes) {
        my ($vmid, $name) = $node->@{qw(vmid name)};
        my $has_grown = sub {
            my $read = qq(qemu-io $name "read -q 0 512");
            qmp($vmid, 'human-monitor-command', 'command-line' => $read, timeout => 60);
            return eval { qmp($vmid, 'block_resize', 'node-name' => $name, size => 0 + $bytes); 1 };
        };
        poll(COMMAND_SECONDS, $has_grown)
            or die "$storeid:$volname has grown, but VM $vmid must restart to see that: $@";
    }
    return 1;
}

# Snapshots

sub volume_qemu_snapshot_method { 'storage' }

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snap, @) {
    ogee([qw(snapshot create), ogee_name($scfg, $volname, $snap)]);
    return undef;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snap, @) {
    ogee([qw(snapshot rm), ogee_name($scfg, $volname, $snap)], allow => [NOT_FOUND]);
    return undef;
}

# Proxmox asks this for all disks before it stops the VM and rolls back the first.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snap, @) {
    look_up($scfg, $volname, $snap);
    return 1;
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snap, @) {
    my $id = detach_everywhere($storeid, $scfg, $volname);
    ogee(['snapshot', 'rollback', "$id\@" . checked($snap)]);
    return undef;
}

# Access to the data

sub path ($class, $scfg, $volname, $storeid = undef, $snap = undef, @) {
    my $path = 'nbd:unix:' . socket_of($scfg, $volname, $snap);
    return wantarray ? ($path, owner_of($volname), 'images') : $path;
}

sub qemu_blockdev_options ($class, $scfg, $storeid, $volname, $machine = undef, $options = {}, @) {
    my $socket = socket_of($scfg, $volname, $options->{'snapshot-name'});
    return {
        driver => 'nbd',
        server => { type => 'unix', path => $socket },
        'reconnect-delay' => RECONNECT_SECONDS,
    };
}

sub activate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my $socket = socket_of($scfg, $volname, $snap);
    $snap = snapshot_to_read($volname, $snap);
    # Nothing else tells a plugin that it is at the destination of a live migration.
    my $is_incoming = $ENV{PVE_MIGRATED_FROM};
    my $lock = lock_exports(LOCK_SH) or die "cannot lock the exports: $!\n";
    # The daemon keeps an export that is still good, and replaces one that is not.
    my @attach = (qw(volume attach --nbd), ogee_name($scfg, $volname, $snap));
    # The socket is shared, because Proxmox opens a TPM's state and a cloud-init disk from other
    # processes as well as from QEMU.
    push @attach, '--socket', $socket, qw(--socket-mode 600 --shared);
    push @attach, '--owner', owner_of($volname), '--owner-id', owner_id($volname);
    return daemon([@attach, '--read-only']) && 1 if $snap;
    if ($is_incoming) {
        my $volume = look_up($scfg, $volname);
        $made_here{$socket} = $volume->{disk_id} if unlink import_marker($volume);
        if (($made_here{$socket} // '') ne $volume->{disk_id}) {
            return daemon([@attach, '--incoming']) && 1 if has_client($volume);
            # The volume is not attached at the source, so the guest does not use it, even if its
            # own disk once had this name. Create no export: a QEMU that needs one then fails, and
            # the guest stays at the source.
            end_export($socket) or die "$storeid:$volname is in use on this node\n";
            warn "$storeid:$volname is not in use at the source, and stays inactive\n";
            return 1;
        }
    }
    # The exports above end after five idle minutes. This one must not, because a restore activates
    # all disks at once, and may reach the last one after hours.
    push @attach, '--until-detached';
    if (!daemon(\@attach, allow => [CONFLICT])) {
        my $volume = look_up($scfg, $volname);
        if (has_client($volume)) {
            check_ownership($storeid, $volname, $volume);
            push @attach, '--steal';
        }
        daemon(\@attach);
    }
    return 1;
}

sub deactivate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    # Keep a snapshot's export, because another task may be about to read it. It ends by itself when
    # it is idle.
    return 1 if snapshot_to_read($volname, $snap);
    poll(CLOSE_SECONDS, sub { end_export(socket_of($scfg, $volname)) })
        or warn "$storeid:$volname is in use, and stays active\n";
    return 1;
}

# Presents the volume as a file, which swtpm needs. The file is one more client of the NBD export,
# so a TPM's state migrates like any disk, and QEMU can read it for a backup.
sub map_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my $socket = socket_of($scfg, $volname, $snap);
    my $file = file_of($socket);
    # Remove a file that was left from earlier, because it may have stale data in the page cache.
    unmap($socket) or die "$storeid:$volname is in use on this node\n";
    $class->activate_volume($storeid, $scfg, $volname, $snap);
    IO::File->new($file, '>') or die "cannot create $file: $!\n";
    my $is_read_only = snapshot_to_read($volname, $snap);
    my $disk = "nbd,node-name=disk,server.type=unix,server.path=$socket,reconnect-delay="
        . RECONNECT_SECONDS . ($is_read_only ? ',read-only=on' : '');
    my $export = "fuse,id=file,node-name=disk,mountpoint=$file,allow-other=off"
        . ($is_read_only ? '' : ',writable=on');
    my @command = (qw(qemu-storage-daemon --daemonize --pidfile), "$file.pid");
    push @command, '--blockdev', $disk, '--export', $export;
    PVE::Tools::run_command(\@command, timeout => COMMAND_SECONDS);
    return $file;
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    unmap(socket_of($scfg, $volname, $snap)) or die "$storeid:$volname is in use on this node\n";
    return 1;
}

# Streams, for offline migrations from local storage and between clusters. The format `raw+size` is
# the size in bytes (64 bits, little-endian), and then the disk.

sub volume_import_formats ($class, $scfg, $storeid, $volname, $snap, $since, $with_snapshots, @) {
    return defined $since || $with_snapshots ? () : ('raw+size');
}

sub volume_export_formats ($class, @arguments) { $class->volume_import_formats(@arguments) }

my sub check_stream ($format, $since, $with_snapshots) {
    die "Ogee streams only whole disks as raw+size, without their snapshots\n"
        if $format ne 'raw+size' || defined $since || $with_snapshots;
}

sub volume_export ($class, $scfg, $storeid, $stream, $volname, $format, $snap, $since, $all, @) {
    check_stream($format, $since, $all);
    $snap = snapshot_to_read($volname, $snap);
    syswrite($stream, pack('Q<', look_up($scfg, $volname, $snap)->{size_bytes}))
        or die "cannot write the stream: $!\n";
    my @command = (@OGEE, 'image', 'export', ogee_name($scfg, $volname, $snap), '-');
    PVE::Tools::run_command(\@command, output => '>&' . fileno($stream));
    return;
}

my sub read_exactly ($stream, $length) {
    my $count = read($stream, my $data, $length) // die "cannot read the stream: $!\n";
    die "the stream ended early\n" if $count < $length;
    return $data;
}

# This does not use `ogee image import`, which would unpack a disk whose content begins like an
# archive.
my sub fill_file ($path, $stream, $bytes) {
    open(my $file, '+<', $path) or die "cannot open $path: $!\n";
    my $step = 1 << 20;
    for (my $offset = 0; $offset < $bytes; $offset += $step) {
        my $data = read_exactly($stream, min($step, $bytes - $offset));
        next if $data !~ /[^\0]/;
        sysseek($file, $offset, SEEK_SET) && (syswrite($file, $data) // 0) == length($data)
            or die "cannot write $path: $!\n";
    }
    $file->sync && close($file) or die "cannot write $path: $!\n";
}

sub volume_import (
    $class, $scfg, $storeid, $stream, $volname, $format, $snap, $since, $all, $may_rename = 0, @
) {
    check_stream($format, $since, $all);
    my $name = $volname =~ s/\Abase-/vm-/r;
    if (any { look_up($scfg, $_, undef, allow => [NOT_FOUND]) } $volname, $name) {
        die "$storeid:$volname exists already\n" if !$may_rename;
        $name = undef;
    }
    my $bytes = unpack('Q<', read_exactly($stream, 8));
    $name = $class->alloc_image($storeid, $scfg, owner_of($volname), 'raw', $name, $bytes / 1024);
    eval {
        fill_file($class->map_volume($storeid, $scfg, $name), $stream, $bytes);
        $class->deactivate_volume($storeid, $scfg, $name);
        $name = $class->create_base($storeid, $scfg, $name) if is_base($volname);
        my $marker = import_marker(look_up($scfg, $name));
        IO::File->new($marker, '>') or die "cannot create $marker: $!\n";
        1;
    } or do {
        my $error = $@;
        eval { $class->free_image($storeid, $scfg, $name); 1 } or warn $@;
        die $error;
    };
    return "$storeid:$name";
}

1;
