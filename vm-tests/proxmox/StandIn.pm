# The few functions of Proxmox VE that the plugin calls, written for the test.
# Like Proxmox's, they return tainted data.
package StandIn;

use v5.36;

our $node;
our $has_quorum = 1;
# The running VMs, by node and VM id.
our %vms;

$INC{"PVE/$_.pm"} = __FILE__
    for qw(Cluster INotify Tools Storage/Plugin QemuServer/Helpers QemuServer/Monitor);

sub PVE::Storage::APIVER { 15 }
sub PVE::INotify::nodename () { $node }
sub PVE::Cluster::check_cfs_quorum () { $has_quorum or die "no quorum\n" }
sub PVE::QemuServer::Helpers::vm_running_locally ($vmid) { exists $vms{$node}{$vmid} }

sub PVE::QemuServer::Monitor::mon_cmd ($vmid, $command, %arguments) {
    delete $arguments{timeout};
    return $vms{$node}{$vmid}->qmp($command, %arguments);
}

sub PVE::Storage::Plugin::find_free_diskname ($class, $storeid, $scfg, $vmid) {
    my @taken = map { $_->{volid} } $class->list_images($storeid, $scfg, $vmid)->@*;
    my $number = 0;
    $number++ while grep { /-disk-$number$/ } @taken;
    return "vm-$vmid-disk-$number";
}

# It ignores `timeout`, so that a busy machine cannot fail the test.
sub PVE::Tools::run_command ($command, %options) {
    require IPC::Open3;
    open(my $errors, '+>', undef) or die $!;
    my $output = $options{output};
    my $pid = IPC::Open3::open3(my $input, $output, '>&' . fileno($errors), @$command);
    close $input;
    my @lines = ref $output ? <$output> : ();
    waitpid($pid, 0);
    my $code = $? & 127 ? -1 : $? >> 8;
    seek($errors, 0, 0);
    my @errors = <$errors>;
    chomp(@lines, @errors);
    die "@$command failed: @lines @errors\n" if $code && !$options{noerr};
    $options{outfunc} && $options{outfunc}->($_) for @lines;
    $options{errfunc} && $options{errfunc}->($_) for @errors;
    return $code;
}

1;
