package host

import (
	"flag"
	"fmt"
	"strings"
)

// A helpText is the synopsis and description that a command's help shows before its
// flags.
type helpText struct{ synopsis, text string }

// appliedStatuses describes the exit statuses of the commands that report on an apply.
const appliedStatuses = `
Exit statuses: 0 everything is as declared; 1 something failed; 4 nothing failed,
but a resource was kept as it is or its state is unknown.
`

var helpTexts = map[string]helpText{
	"profile":   {"profile", "Shows this machine's operating system and tools, which modules may require.\n"},
	"inventory": {"inventory", "Shows this machine's hardware: firmware, NICs and disks. It changes nothing.\n"},
	"survey":    {"survey", "Shows this machine's disks and their contents. It changes nothing.\n"},
	"ticket": {"ticket", `Reads a ticket from standard input, verifies that the control plane issued it for
this machine, and prints its holder. Workloads use it to authenticate callers.
`},
	"register": {"register --url URL --ca-fingerprint FINGERPRINT", `Registers this machine with a control plane and shows an approval code. The command
waits for an operator to approve the code (muster machine approve --code), then
stores the credential. Exit status 3: the code was not approved in time.
`},
	"run": {"run", `Runs the agent. A service manager normally starts it. Without a credential, the
agent only waits for one. With a credential, it keeps this machine in line with the
last declaration, whether or not the control plane is reachable. It logs each apply
that changed something or failed. Exit status 6: another agent is already using
this state directory.
`},
	"certificate": {"certificate --module NAME --placement ID DIR", `Keeps a certificate from the CA of a module in DIR, until it is stopped. The placement
must belong to that module, or to one that lists it in "after". The files are
identity.pem (key and certificate), ca.pem and, for the module's own placements,
crl.pem. They stay as they are while the control plane does not answer.
`},
	"fetch-replica": {"fetch-replica DIR", `Writes the program musterd, the master key and a database login to DIR, for its owner.
The shipped module musterd runs this before each start. The control plane refuses it
unless an admin has allowed this node with "muster admin master-key allow". Without an
answer, the command succeeds if DIR has the files from an earlier run.
`},
	"install-service": {"install-service", `Runs this program as the service muster-host.service. Use it, as root, after
unpacking the tarball; a package needs no such step. It writes the agent's units to
/etc/systemd/system, then enables and starts the service. It is safe to run again,
and does not restart a running agent.
`},
	"apply": {"apply FILE", `Applies a declaration in JSON or YAML ("-" for standard input) without a control
plane. Resources that the file does not declare are left unchanged. New resources
are recorded as local, and are kept until a declaration from the control plane
takes them over. It is safe to run again, even after an interruption.
` + appliedStatuses},
	"owned": {"owned", `Lists the resources that the agent manages: whether each was created, adopted or
found as declared, since when, in which generation, and where the original of an
adopted file is stored. The agent changes nothing that is not on this list.
`},
	"restore": {"restore RESOURCE", `Restores the original of an adopted resource and stops managing it. The agent then
leaves it alone until an operator decides otherwise. A plain path means a file.
Run muster-host owned to see which resources have an original.
`},
	"adopt resolve": {"adopt resolve RESOURCE take|keep", `Resolves a conflict. An adopted resource that differs from its declaration is left
unchanged until you decide. "take" applies the declaration and keeps the original
for muster-host restore. "keep" leaves the resource as it is and stops managing it.
` + appliedStatuses},
	"pause": {"pause --for DURATION --reason TEXT", `Pauses this node's configuration for up to a week, so that changes made by hand
survive. The agent repairs and restarts nothing, and rollouts skip the node.
Revocations, drains and expunges still take effect. The command needs no control
plane; the agent reports the pause when it connects. A pause survives a reboot.
`},
	"resume": {"resume", `Ends the pause of this node's configuration, whoever began it. The agent then undoes
the changes made by hand.
`},
	"reconcile": {"reconcile", `Applies the last declaration from the control plane now, whether or not the control
plane is reachable. The service does the same every ten minutes.

Like the service, it starts nothing that must not run twice, such as a guest or a
singleton, until the control plane has answered in this boot. --allow-second-copy
starts those too. Use it only if you know that no other node runs them.

On a machine without a control plane, it starts one from a bundle in the package
muster. "muster init" does that for you, after it has chosen the settings.
` + appliedStatuses},
	"quorum": {"quorum recover | quorum disk-key DEVICE", `Opens encrypted disks with the trust quorum's recovery key. Use "recover" on a member
whose peers are lost, and "disk-key" for a disk whose node is lost. Add -h to either
for details.
`},
	"quorum recover": {"quorum recover", `Unlocks this node's running agent with the recovery key, without its peers and without
the control plane. The agent then opens its disks and starts their workloads. It stays
unlocked until it restarts, and can pass the keys on to a new set of members. Neither
the recovery key nor the quorum's secret is stored.
`},
	"quorum disk-key": {"quorum disk-key DEVICE", `Derives the key of an encrypted disk from the recovery key, and writes it to standard
output. It works on any machine, needs no agent, and changes nothing:

  muster-host quorum disk-key /dev/sdb --key-file recovery.key |
    cryptsetup open --key-file - /dev/sdb rescued

It also needs a certificate of the disk's quorum that is no older than the disk's key.
Every member has one in /var/lib/muster-host/quorum-certificate.json, and the control
plane prints one with "muster disk encryption export NAME".
`},
	"briefing": {"briefing", `Shows the result of the last apply. Each resource is ok (as declared), kept (it
differs, and was left unchanged), unknown or failed. The overall outcome is the
worst of these.
` + appliedStatuses},
}

// setUsage makes -h print the command's help text.
func setUsage(name string, f *flag.FlagSet) {
	help, ok := helpTexts[name]
	if !ok {
		return
	}
	f.Usage = func() {
		fmt.Fprintf(f.Output(), "usage: muster-host %s [flags]\n\n%s\nflags:\n", help.synopsis, help.text)
		printFlags(f)
	}
}

// printFlags lists the flags with two dashes, as the documentation writes them.
func printFlags(f *flag.FlagSet) {
	out := f.Output()
	var list strings.Builder
	f.SetOutput(&list)
	f.PrintDefaults()
	f.SetOutput(out)
	fmt.Fprint(out, strings.TrimPrefix(strings.ReplaceAll("\n"+list.String(), "\n  -", "\n  --"), "\n"))
}
