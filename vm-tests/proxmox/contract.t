# Calls the Proxmox plugin in the order that qemu-server 9.2 does, in taint mode. The cluster (with
# TLS and a tenant), the daemons of the nodes `a` and `b`, QEMU and swtpm are real. `run` starts it.
use v5.36;

use File::Path qw(make_path);
use JSON qw(decode_json encode_json);
use Test::More;
use Time::HiRes qw(sleep);

use Qemu;
use StandIn;
use PVE::Storage::Custom::OgeePlugin;

use constant MIB => 1 << 20;

my ($binary, $dir) = map { /(.*)/ } @ARGV;
# Appending this empty string taints a value, like one from a file or a request.
my $taint = substr($ARGV[0], 0, 0);
%ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin', OGEE_LOG => 'error', OGEE_KEY_DIR => "$dir/keys");
chdir $dir or die $!;

my $plugin = 'PVE::Storage::Custom::OgeePlugin';
my $scfg = { type => 'ogee', 'ogee-folder' => "pve$taint" };
my @warnings;
$SIG{__WARN__} = sub ($text) { push @warnings, $text };

sub run (@command) {
    my $output = '';
    PVE::Tools::run_command(\@command, outfunc => sub ($line) { $output .= $line });
    return ($output =~ /(.*)/s)[0];
}

sub spawn (@command) {
    my $pid = fork // die $!;
    return $pid if $pid;
    open(STDOUT, '>', '/dev/null') and exec @command;
    die "@command: $!";
}

sub wait_until ($what, $is_done) {
    for (1 .. 2400) {
        return if $is_done->();
        sleep 0.05;
    }
    die "waited in vain until $what\n";
}

sub write_file ($path, $data) {
    open(my $file, '>', $path) or die "$path: $!";
    print $file $data;
}

sub refused ($call, $pattern, $name) { like(eval { $call->(); 'done' } // $@, $pattern, $name) }

# The cluster and its nodes

sub admin (@arguments) { decode_json(run($binary, '--json', @arguments)) }
sub info ($name) { admin(qw(volume show), 'pve/' . ($name =~ /(.*)/)[0]) }
sub control ($node) { ('--control', "$dir/$node/ogee/host.control") }

sub exports ($node, $name) {
    return grep { $_->{socket} =~ /$name/ } admin(qw(volume attached), control($node))->@*;
}

sub wait_for_state ($node, $name, $state) {
    wait_until("$name is $state", sub { grep { $_->{state} =~ $state } exports($node, $name) });
}

my $mds = admin(qw(dev up --tls --copysets 3))->{mds}[0];
my %daemons;

sub ogee_as ($role, $node) { ($binary, '--mds', $mds, '--tls-dir', "$dir/$node/$role") }

sub start_daemon ($node) {
    my @serve = (qw(daemon host --state), "$dir/$node/state", control($node));
    $daemons{$node} = spawn(ogee_as('host', $node), @serve);
    wait_until('the daemon answers', sub { eval { exports($node, '.'); 1 } });
}

sub kill_daemon ($node) {
    kill 'KILL', $daemons{$node};
    waitpid($daemons{$node}, 0);
}

# The calls that follow happen on this node.
sub on ($node) {
    $StandIn::node = $node;
    @PVE::Storage::Custom::OgeePlugin::OGEE = ogee_as('operator', $node);
    $PVE::Storage::Custom::OgeePlugin::RUN_DIR = "$dir/$node";
    $PVE::Storage::Custom::OgeePlugin::NODES_DIR = "$dir/nodes";
}

admin(qw(tenant create pve --size 512M));
for my $node (qw(a b)) {
    make_path("$node/ogee", "nodes/$node/qemu-server");
    for my $role (qw(host operator)) {
        my $token = admin(qw(access invite), $role, "$node-$role", qw(--tenant pve))->{token};
        admin(qw(access join), $token, '--out', "$node/$role");
    }
    start_daemon($node);
}

# What Proxmox does

# Moves a VM's configuration to a node, and goes there.
sub place ($vmid, $node, $disk = undef) {
    unlink map { "nodes/$_/qemu-server/$vmid.conf" } qw(a b);
    write_file("nodes/$node/qemu-server/$vmid.conf", $disk ? "scsi0: s:$disk,size=4M\n" : '');
    on($node);
}

sub alloc ($vmid, $kib = 4096, $name = undef) {
    return $plugin->alloc_image('s', $scfg, "$vmid$taint", 'raw', $name, "$kib$taint") . $taint;
}

sub activate ($disk, $snap = undef) { $plugin->activate_volume('s', $scfg, $disk, $snap, {}, {}) }
sub deactivate ($disk) { $plugin->deactivate_volume('s', $scfg, $disk, undef, {}) }
sub free ($disk) { $plugin->free_image('s', $scfg, $disk, 0, 'raw') }
sub path ($disk, $snap = undef) { scalar $plugin->path($scfg, $disk, 's', $snap) }
sub size ($disk) { scalar $plugin->volume_size_info($scfg, 's', $disk, undef) }
sub snapshot ($disk, $snap) { $plugin->volume_snapshot($scfg, 's', $disk, "$snap$taint") }
sub rollback ($disk, $snap) { $plugin->volume_snapshot_rollback($scfg, 's', $disk, $snap) }
sub resize ($disk, $bytes, $runs) { $plugin->volume_resize($scfg, 's', $disk, $bytes, $runs) }
sub listed (@filter) { [sort map { $_->{volid} } $plugin->list_images('s', $scfg, @filter)->@*] }

# Like Proxmox's own copies, these two leave the volume active.
sub fill ($disk, $byte) {
    activate($disk);
    write_file('image', chr($byte) x 4096);
    run(qw(qemu-img convert -n -f raw -O raw image), path($disk));
    return $disk;
}

sub content ($disk, $snap = undef) {
    activate($disk, $snap);
    run(qw(qemu-img convert -f raw -O raw), path($disk, $snap), 'copy');
    open(my $file, '<', 'copy') or die $!;
    local $/;
    return scalar <$file>;
}

sub blockdev ($disk, $name) {
    activate($disk);
    my $file = $plugin->qemu_blockdev_options($scfg, 's', $disk, '10.0', {});
    return { driver => 'raw', 'node-name' => $name, file => { %$file, 'node-name' => "f$name" } };
}

# The firmware only halts.
write_file('firmware', "\xf4" x 65536);

sub start_qemu ($vmid, @arguments) {
    my @devices = map { ('-device', $_) } 'virtio-scsi,iothread=io', 'scsi-hd,id=scsi0,drive=top';
    my $vm = Qemu->start(qw(-bios firmware -object), 'iothread,id=io', @devices, @arguments);
    return $StandIn::vms{$StandIn::node}{$vmid} = $vm;
}

sub start ($vmid, $disk, @arguments) {
    my %top = (driver => 'throttle', 'throttle-group' => 'limits', 'node-name' => 'top');
    my $top = encode_json({ %top, file => blockdev($disk, 'raw') });
    return start_qemu($vmid, '-object', 'throttle-group,id=limits', '-blockdev', $top, @arguments);
}

sub stop ($vmid, @disks) {
    delete($StandIn::vms{$StandIn::node}{$vmid})->quit;
    deactivate($_) for @disks;
}

sub start_incoming ($vmid, $disk, @arguments) {
    local $ENV{PVE_MIGRATED_FROM} = 'elsewhere';
    return start($vmid, $disk, qw(-S -incoming unix:migration), @arguments);
}

sub wait_for_status ($vm, $status) {
    wait_until("the VM is $status", sub { $vm->qmp('query-status')->{status} eq $status });
}

sub migrate ($source, $target) {
    $source->qmp('migrate', uri => 'unix:migration');
    wait_for_status($source, 'postmigrate');
    wait_for_status($target, 'paused');
}

subtest 'disks are allocated, listed, given to another VM and freed' => sub {
    place(100, 'a');
    ok($plugin->activate_storage('s', $scfg, {}), 'the storage is active');
    is_deeply(listed(), [], 'and empty');
    is(alloc(100), 'vm-100-disk-0', 'the first name');
    is_deeply([$plugin->status('s', $scfg, {})], [512 * MIB, 508 * MIB, 4 * MIB, 1], 'status');
    is(size(alloc(100, 528)), 528 * 1024, 'an EFI disk has its exact size');
    admin(qw(volume create --size 1M), $_) for qw(pve/other pve/vm-100-folder/disk);
    refused(sub { alloc(100, 4, 'vm-100-disk-0') }, qr/^ogee: .*exists.*\n\z/, 'a taken name');
    refused(sub { alloc(100, 4, 'vm-101-disk-0') }, qr/must begin/, 'the name of another VM');
    refused(sub { free('vm-100-folder/disk') }, qr/not the name/, 'a path');
    refused(sub { alloc(100, MIB) }, qr/quota/, 'more than the quota');

    fill('vm-100-disk-0', 1);
    is($plugin->rename_volume($scfg, 's', 'vm-100-disk-0', 101), 's:vm-101-disk-0', 'reassigned');
    is(ord content('vm-101-disk-0'), 1, 'with its data');
    is(info('vm-101-disk-0')->{owner}{id}, 'proxmox-101', 'and its new owner');
    is_deeply(listed(100), ['s:vm-100-disk-1'], 'listed by VM');
    is_deeply(listed(undef, ['s:vm-101-disk-0']), ['s:vm-101-disk-0'], 'listed by name');
    on('b');
    refused(sub { free('vm-101-disk-0') }, qr/belongs to no VM/, 'an unknown client keeps it');
    on('a');
    free($_) for qw(vm-100-disk-1 vm-101-disk-0 vm-101-disk-0);
    is_deeply([listed()->@*, exports('a', '.')], [], 'nothing is left');
};

subtest 'a template is read on both nodes, and its clones outlive it' => sub {
    place(110, 'a');
    my $disk = alloc(110);
    # As after an interrupted attempt.
    snapshot($disk, '__base__');
    ok($plugin->volume_has_feature($scfg, 'template', 's', $disk), 'it can become a template');
    my $base = $plugin->create_base('s', $scfg, fill($disk, 2));
    for my $node (qw(b a)) {
        on($node);
        is(ord content($base), 2, "node $node reads it");
    }
    refused(sub { fill($base, 9) }, qr/read-only|denied/i, 'nobody writes it');
    ok($plugin->volume_has_feature($scfg, 'clone', 's', $base), 'it can be cloned');
    my @clones = map { $plugin->clone_image($scfg, 's', $base, 111, undef) } 1, 2;
    fill($clones[0], 3);
    free($base);
    is_deeply([map { ord content($_) } @clones], [3, 2], 'each clone has its data');
    is($plugin->create_base('s', $scfg, fill(alloc(110), 4)), $base, 'the name is used again');
    on('b');
    is(ord content($base), 4, 'the forgotten export does not serve the old template');
};

subtest 'a storage with a key makes no plain disk' => sub {
    place(115, 'a');
    my $base = $plugin->create_base('s', $scfg, alloc(115));
    admin(qw(key create team));
    local $scfg->{'ogee-key'} = "team$taint";
    refused(sub { $plugin->clone_image($scfg, 's', $base, 116) }, qr/not encrypted/, 'no clone');
    my $disk = fill(alloc(115), 5);
    is(info($disk)->{key}, 'team', 'a new disk has the key');
    is(ord content($disk), 5, 'it has its data');
    free($_) for $disk, $base;
};

subtest 'a snapshot with RAM is rolled back on another node' => sub {
    place(120, 'a');
    my $disk = alloc(120);
    my $snap = 'x' x 40;
    my $vm = start(120, $disk);
    $vm->io(write => 5);
    # Only Proxmox's QEMU saves RAM straight to a path. Here it goes through a file.
    my $state = alloc(120, 4096, "vm-120-state-$snap");
    activate($state);
    $vm->qmp('migrate', uri => 'exec:cat >ram');
    wait_for_status($vm, 'postmigrate');
    run(qw(qemu-img convert -n -f raw -O raw ram), path($state));
    snapshot($disk, $snap);
    $vm->qmp('cont');
    $vm->io(write => 6);
    snapshot($disk, 'later');
    refused(sub { rollback($disk, $snap) }, qr/in use/, 'no rollback under a running VM');
    stop(120);

    place(120, 'b');
    rollback($disk, $snap);
    content($state);
    $vm = start(120, $disk, qw(-incoming file:copy));
    wait_for_status($vm, 'running');
    ok($vm->io(read => 5), 'the VM continues with the old disk');
    is(ord content($disk, 'later'), 6, 'a later snapshot stays');
    $plugin->volume_snapshot_delete($scfg, 's', $disk, 'later', 1) for 1, 2;
    my $ask = sub { $plugin->volume_rollback_is_possible($scfg, 's', $disk, 'later', []) };
    refused($ask, qr/no snapshot/, 'until it is deleted');
    snapshot($disk, 'later');
    is(ord content($disk, 'later'), 5, 'a new snapshot of that name has its own data');
    stop(120, $disk, $state);
    free($_) for $disk, $state;
    is_deeply([grep { $_->{name} eq $snap } admin(qw(snapshot ls))->@*], [], 'snapshots go too');
};

subtest 'a running VM keeps its disk, and sees it grow' => sub {
    place(130, 'a');
    my $disk = fill(alloc(130), 7);
    resize($disk, 5 * MIB . $taint, 0);
    my $vm = start(130, $disk);
    ok($vm->io(write => 7, 4 * MIB), 'grown while it was stopped');
    resize($disk, 8 * MIB . $taint, 1);
    $vm->qmp('block_resize', 'node-name' => 'top', size => 8 * MIB);
    ok($vm->io(write => 7, 7 * MIB), 'grown while it was idle');

    # The idle QEMU does not even reconnect.
    kill_daemon('a');
    start_daemon('a');
    wait_for_state('a', $disk, 'serving');
    deactivate($disk);
    like(shift @warnings, qr/stays active/, 'a deactivation only warns');
    activate($disk);
    on('b');
    refused(sub { activate($disk) }, qr/VM 130 on node a/, 'another node cannot take the disk');
    refused(sub { free($disk) }, qr/VM 130 on node a/, 'or free it');
    place(131, 'a', $disk);
    place(130, 'b');
    refused(sub { activate($disk) }, qr/VM 131 on node a/, 'nor can the owner of a lent disk');
    place(130, 'a');
    ok($vm->io(read => 7) && $vm->io(write => 8), 'the VM noticed nothing');
    stop(130);

    start_qemu(130, '-drive', 'if=none,id=top,format=raw,file=' . path($disk));
    refused(sub { resize($disk, 9 * MIB, 1) }, qr/below 10.0/, 'an old machine cannot reconnect');
    is(size($disk), 8 * MIB, 'so its disk stays as it is');
    stop(130, $disk);
    ok(!info($disk)->{attached}, 'a stop detaches');
};

subtest 'a VM migrates live, after two cancelled attempts' => sub {
    place(140, 'a');
    my $disk = alloc(140);
    my $source = start(140, $disk);
    on('b');
    start_incoming(140, $disk);
    stop(140, $disk);
    ok($source->io(write => 1), 'cancelled early');
    migrate($source, start_incoming(140, $disk));
    $source->qmp($_) for qw(migrate_cancel cont);
    stop(140);
    ok($source->io(write => 2), 'cancelled at the end, and not deactivated');

    my $target = start_incoming(140, $disk);
    ok($source->io(write => 3), 'the source writes while the target waits');
    migrate($source, $target);
    place(140, 'b');
    $target->qmp('cont');
    activate($disk);
    ok($target->io(read => 3) && $target->io(write => 4), 'the target continues');
    on('a');
    stop(140, $disk);
    ok($target->io(write => 5), 'also after the source has ended');
    on('b');
    stop(140, $disk);
    place(140, 'a');
    is(ord content($disk), 5, 'and it migrates back offline');
};

subtest 'a VM gets no outsider that has the name of its disk' => sub {
    place(145, 'a');
    my $disk = fill(alloc(145), 1);
    admin(qw(volume rename pve/vm-145-disk-0 pve/vm-146-disk-0));
    is(alloc(145), $disk, 'the name is used again');
    place(146, 'b');
    refused(sub { activate('vm-146-disk-0') }, qr/VM 145/, 'a rename gives no disk away');
    refused(sub { free('vm-146-disk-0') }, qr/vm 145/, 'or lets another VM free it');
    local $ENV{PVE_MIGRATED_FROM} = 'a';
    activate($disk);
    like(shift @warnings, qr/stays inactive/, 'a migration does not arrive on the new volume');
    is_deeply([exports('b', $disk)], [], 'which has no export');
};

subtest 'a VM migrates live from local storage' => sub {
    place(147, 'a');
    on('b');
    my $tpm = 'vm-147-disk-0';
    write_file('stream', pack('Q<', MIB) . "\3" x MIB);
    # `pvesm import` is a process of its own.
    my $pid = fork // die $!;
    if (!$pid) {
        open(my $stream, '<', 'stream') or die $!;
        $plugin->volume_import($scfg, 's', $stream, $tpm, 'raw+size', undef, undef, 0);
        exec 'true';
    }
    waitpid($pid, 0);
    my $disk = alloc(147);
    local $ENV{PVE_MIGRATED_FROM} = 'a';
    is(ord content($tpm), 3, 'the state of its TPM was imported') for 1, 2;
    is(ord content(fill($disk, 2)), 2, 'its disk is mirrored');
    is(info($disk)->{attach_epoch}, 1, 'a second activation keeps the export');
};

subtest 'cloud-init disks are rewritten, whichever node was left with them' => sub {
    place(150, 'a');
    my $disk = 'vm-150-cloudinit';
    my $path = path($disk);
    refused(sub { size($disk) }, qr/^ogee: /, 'a missing disk has a path, but no size');
    is(path(fill(alloc(150, 4096, $disk), 1)), $path, 'the path stays');
    place(150, 'b');
    fill($disk, 2);
    place(150, 'a');
    is(ord content($disk), 2, 'the first node reads the new data');
    on('b');
    wait_for_state('b', $disk, 'fenced');
    $plugin->status('s', $scfg, {});
    is_deeply([exports('b', $disk)], [], 'the forgotten export ends');
};

subtest 'HA recovers a VM, and the old one cannot write' => sub {
    place(160, 'a');
    my $disk = alloc(160);
    my $old = start(160, $disk);
    $old->io(write => 1);
    kill 'STOP', $daemons{a};
    place(160, 'b');
    {
        local $StandIn::has_quorum = 0;
        refused(sub { activate($disk) }, qr/quorum/, 'not without a quorum');
    }
    my $new = start(160, $disk);
    ok($new->io(read => 1) && $new->io(write => 2), 'the new VM has the data');
    kill 'CONT', $daemons{a};
    ok(!$old->io(write => 3), 'the old VM is fenced');
    on('a');
    stop(160);
    kill_daemon('a');
    start_daemon('a');
    wait_for_state('a', $disk, 'waiting');
    ok($new->io(read => 2) && $new->io(write => 4), 'the old node comes back and takes nothing');
    on('b');
    stop(160, $disk);
    place(160, 'a');
    is(ord content($disk), 4, 'the VM can return');
};

sub mirror ($vm, $from, $to) {
    $vm->qmp('blockdev-add', %$to);
    my %job = ('job-id' => 'move', device => 'top', replaces => $from, sync => 'full');
    $vm->qmp('blockdev-mirror', %job, target => $to->{'node-name'});
    wait_until('the mirror is ready', sub { $vm->qmp('query-block-jobs')->[0]{ready} });
    $vm->qmp('job-complete', id => 'move');
    wait_until('the mirror has ended', sub { !$vm->qmp('query-block-jobs')->@* });
}

subtest 'the disk of a running VM moves out and in' => sub {
    place(170, 'a');
    my $disk = fill(alloc(170, 1024.5), 1);
    my $vm = start(170, $disk);
    write_file('local', "\0" x (MIB + 512));
    mirror($vm, 'raw', { driver => 'file', filename => 'local', 'node-name' => 'local' });
    deactivate($disk);
    free($disk);
    $disk = alloc(170, 1024.5);
    mirror($vm, 'local', blockdev($disk, 'back'));
    $vm->io(write => 2, 4096);
    stop(170, $disk);
    ok(content($disk) =~ /\A\x01{4096}\x02{4096}\0+\z/, 'with all data');
};

subtest 'a disk moves in and out as a stream' => sub {
    on('a');
    my $data = pack('Q<', 2 * MIB + 512) . 'a' x MIB . "\0" x MIB . 'z' x 512;
    my @whole = ('raw+size', undef, undef, 0);
    my $import = sub ($name, $may_rename) {
        open(my $stream, '-|', qw(cat stream)) or die $!;
        return $plugin->volume_import($scfg, 's', $stream, $name, @whole, $may_rename);
    };
    write_file('stream', $data);
    is($import->('vm-180-disk-0', 0), 's:vm-180-disk-0', 'imported');
    refused(sub { $import->('vm-180-disk-0', 0) }, qr/exists/, 'nothing is overwritten');
    is($import->('base-180-disk-0', 1), 's:base-180-disk-1', 'a template, under a free name');
    open(my $stream, '>', 'exported') or die $!;
    $plugin->volume_export($scfg, 's', $stream, 'base-180-disk-1', @whole);
    is(system(qw(cmp stream exported)), 0, 'the same bytes come out');
    write_file('stream', substr($data, 0, -1));
    refused(sub { $import->('vm-181-disk-0', 0) }, qr/ended early/, 'a short stream');
    is_deeply(listed(181), [], 'leaves no disk');
};

# Starts swtpm, and returns QEMU's arguments for it and for the EFI disk. Proxmox runs its own
# swtpm_setup first. Debian's cannot do that: findings/swtpm-setup-replaces-state-file.sh.
sub tpm_and_efi ($tpm, $efi) {
    activate($tpm);
    my $state = 'file://' . $plugin->map_volume('s', $scfg, $tpm, undef, undef);
    my $socket = "$dir/$StandIn::node/tpm";
    my @options = ('--tpmstate', "backend-uri=$state,mode=0600", '--pid', "file=$socket.pid");
    run(qw(swtpm socket --tpm2 --terminate --daemon --ctrl), "type=unixio,path=$socket", @options);
    return (
        -chardev => "socket,id=swtpm,path=$socket",
        -tpmdev => 'emulator,id=tpm,chardev=swtpm',
        -device => 'tpm-tis,tpmdev=tpm',
        -blockdev => 'file,node-name=code,filename=firmware,read-only=on',
        -blockdev => encode_json(blockdev($efi, 'efi')),
        -machine => 'pflash0=code,pflash1=efi',
    );
}

subtest 'a VM with a TPM and an EFI disk migrates live' => sub {
    place(190, 'a');
    my @disks = my ($disk, $tpm, $efi) = (alloc(190), alloc(190), fill(alloc(190, 528), 9));
    my $source = start(190, $disk, tpm_and_efi($tpm, $efi));
    ok(content($tpm) =~ /[^\0]/, 'a backup reads the state while swtpm runs');
    my $epochs = sub { [map { info($_)->{attach_epoch} } @disks] };
    my $before = $epochs->();
    on('b');
    my $target = do {
        local $ENV{PVE_MIGRATED_FROM} = 'a';
        start_incoming(190, $disk, tpm_and_efi($tpm, $efi));
    };
    is_deeply($epochs->(), $before, 'the waiting target takes nothing');
    migrate($source, $target);
    is_deeply([$epochs->()->@[0, 2]], [$before->@[0, 2]], 'only the TPM moves before the resume');
    place(190, 'b');
    $target->qmp('cont');
    refused(sub { $plugin->unmap_volume('s', $scfg, $tpm) }, qr/in use/, 'swtpm keeps its file');
    for my $node (qw(a b)) {
        on($node);
        my $swtpm = run('cat', "$node/tpm.pid");
        stop(190);
        wait_until('swtpm has ended', sub { !-e "/proc/$swtpm" });
        deactivate($_) for @disks;
        is_deeply([exports($node, 'vm-190'), glob "$node/ogee-proxmox/pve*"], [], "$node is clean");
    }
    is(ord content($efi), 9, 'the EFI variables are there');
    my $state = 'backend-uri=file://' . $plugin->map_volume('s', $scfg, $tpm);
    my $stored = run(qw(swtpm socket --tpm2 --print-states --tpmstate), $state);
    like($stored, qr/permall/, 'and the state of the TPM');
    deactivate($tpm);
};

is_deeply(\@warnings, [], 'nothing else warned');
done_testing;
