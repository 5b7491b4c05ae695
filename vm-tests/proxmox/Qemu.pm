# A real QEMU without a guest. The monitor does the guest's IO.
package Qemu;

use v5.36;

use IPC::Open2 qw(open2);
use JSON qw(decode_json encode_json);

sub start ($class, @arguments) {
    my @command = qw(stdbuf -oL qemu-system-x86_64);
    push @command, qw(-machine q35 -m 16 -nodefaults -display none -qmp stdio);
    my $pid = open2(my $output, my $input, @command, @arguments);
    my $self = bless { pid => $pid, input => $input, output => $output }, $class;
    $self->qmp('qmp_capabilities');
    return $self;
}

sub qmp ($self, $command, %arguments) {
    $self->{input}->say(encode_json({ execute => $command, arguments => \%arguments }));
    $self->{printed} = '';
    while (my $line = $self->{output}->getline) {
        if ($line !~ /^\{/) {
            $self->{printed} .= $line;
            next;
        }
        my $answer = decode_json($line);
        die "$command: $answer->{error}{desc}\n" if $answer->{error};
        return $answer->{return} if exists $answer->{return};
    }
    die "QEMU ended during $command\n";
}

# Whether `read` finds this byte at an offset of the disk, or `write` puts it there.
sub io ($self, $kind, $byte, $offset = 0) {
    my $line = qq(qemu-io -d scsi0 "$kind -P $byte $offset 4k");
    $self->qmp('human-monitor-command', 'command-line' => $line);
    # qemu-io reports on standard output, not in the answer.
    return 0 if $self->{printed} =~ /failed/;
    return $self->{printed} =~ m{4096/4096 bytes} || die "$line: $self->{printed}\n";
}

sub quit ($self) {
    $self->qmp('quit');
    waitpid($self->{pid}, 0);
}

1;
