package cli

import "github.com/spf13/cobra"

// helpTopics returns the pages that "muster help TOPIC" prints. Cobra treats a
// command without a Run function as a help topic.
func helpTopics() []*cobra.Command {
	return []*cobra.Command{
		{Use: "connection", Short: "How muster finds the control plane and logs in", Long: connectionHelp},
		{Use: "removal", Short: "Which command to use to remove a machine or a disk", Long: removalHelp},
		{Use: "scripting", Short: "What --yes, --dry-run, --wait, --watch and --output do, and the exit codes", Long: scriptingHelp},
		{Use: "selectors", Short: "What --selector accepts", Long: selectorsHelp},
	}
}

const connectionHelp = `VARIABLE    FLAG        VALUE
MUSTER_URL  --url       control plane URL (https://HOST:PORT)
MUSTER_KEY  --key-file  API key or operator token
MUSTER_CA   --ca        PEM file of the control plane's CA

Flags override the environment, which overrides the context saved by "muster auth login".
Without any of these, muster logs in to your local control plane until its initial
password is changed. Credentials are never passed as arguments, which other users on
the host could read. To work with several control planes, see "muster auth context --help".`

const selectorsHelp = `A selector is a list of terms, separated by commas, that must all hold. The syntax
is that of Kubernetes. Quote a selector that has spaces, parentheses or a leading !.

TERM                MATCHES
rack=r1, rack==r1   that value
rack!=r1            any other value, or none
rack in (r1,r2)     one of those values
rack notin (r1,r2)  any other value, or none
rack                any value
!rack               no value

A key is a label of the machine, or one of these properties:

host, serial, vendor, model        the machine's name and hardware
status                             as in "machine ls"; not for disks, boot records, software or schedules
registration, policy, state        its registration's state, and its node's policy and state
boot, mode                         its boot record's state and mode
method, expunged                   how it enrolled, and whether it was expunged (yes or no)
image, os, os_version, kernel      what it runs
security_updates, reboot_needed    yes, no or unknown
bios_version, bmc_version          the versions that "machine inventory" shows
firmware                           the version of its BIOS, its BMC, or any NIC or disk; not for disks or boot records
drift                              yes if a resource was changed outside muster, until a day after its correction; or no

The same keys select a machine's disks and boot records, as in "disk ls -l host=web1".
These are then the disk's or the record's own:

disk  its labels, vendor, model, policy, state and pool (member)
boot  state, mode, network and the assigned image

A label that nothing has is an error, and so is an unknown host, serial or state.
A label hides the property with the same key. A machine without a node has the labels that
its next setup offers. The flag's short form is -l.

"muster machine ls --selector" shows what a selector matches. A command passes over the
matches that lack what it acts on: "machine drain", for example, those without a live node.`

const removalHelp = `Choose the command by what you want to do. Of these, only "erase" and --erase erase a disk.
So does "machine approve", when it sets up a machine again.

YOU WANT TO                 COMMAND                   WORKLOADS       TO UNDO
Do maintenance on a node    machine drain             move or stop    machine uncordon
Remove a working node       machine remove            replaced first  machine uncordon, until done
Remove it and the identity  machine retire            replaced first  machine uncordon, until the
  stored on the machine                                                 agent is notified
Remove a dead or stolen     machine expunge           lost            not possible
  node and keep it out
Destroy all data on a       machine erase (or         must be gone    disk erasure cancel, until
  machine that leaves         --erase with removal)                     it starts
Revoke a machine's key now  machine disable           keep running    enroll it again
Reinstall a machine         machine factory-reset     must be gone    not possible
Delete a disabled or        machine forget            not stopped     not possible
  unapproved machine
Dismiss a machine that      machine forget            none            it reappears at its
  conflicts with another      --conflict                                next contact
Delete an imported entry    machine forget            none            machine import
                              --imported
Stop network booting a NIC  boot disable              run until the   boot enable
                                                        next reboot
Remove a working disk       disk remove               replaced first  disk keep, until done
Swap a disk in the pool     disk replace              keep running    disk keep, until done
Remove a dead disk          disk expunge              lost            not possible
Destroy a disk's data       disk erase                must be gone    disk erasure cancel, until
                                                                        it starts

If in doubt, use "machine remove" for a machine that works and "machine expunge"
for one that does not. Add --dry-run to see the effect first. Some of these commands
need --serial as well as --yes; see "muster help scripting".

A removed machine can join again, as a new node. An expunged machine needs
"machine readmit" first. Expunge a stolen machine before you forget it;
afterwards nothing keeps it out.`

const scriptingHelp = `These flags mean the same on every command that has them.

--yes
    Skip the confirmation prompt. Every command that removes or revokes something
    asks first, and so does every command given --selector. Without --yes the
    answer is read from standard input; if there is none, nothing is changed.
    It never suffices for a permanent removal of machines that --selector chose:
    machine remove, retire, expunge, factory-reset and forget refuse the two together.

--serial SERIAL
    A command that destroys data or gives it up needs the serial number of the
    machine or disk even with --yes, so that a mistyped name cannot wipe the wrong
    one. These commands are machine approve, machine step run, machine factory-reset,
    machine retire, machine expunge, machine erase, disk expunge, disk erase
    and any with --erase. If the hardware has no serial number, use the machine's UUID
    or the disk's ID, or its WWN to erase it. With --selector or several names,
    they prompt for each serial number and do not accept --yes.

    disk remove needs the serial number only if the disk's pool would
    lose redundancy. With --selector and --yes, it fails for such disks.
    machine remove needs it only with --erase, and machine forget only if it
    would decommission a node.

--confirm DIGEST
    machine approve takes the digest that its dry run printed, with --yes. It then
    approves exactly those plans, also with --selector, and needs --serial only for
    the machines with data. Separate their serial numbers with commas. Without the
    digest, it approves only one machine, and only if the disks to be erased are empty.
    machine step run takes the digest of its dry run in the same way.

--abandon-data MODULE
    A change to modules or labels asks first if it would leave a module matching no
    node, end most of its placements, take an each-node module's host configuration
    off a node, or abandon data. --yes accepts the first three.
    To give up data of which no copy is known, also name the module with this flag.
    A graceful removal takes it too, and otherwise waits for the data.
    An expunge needs it for a last copy on a node or disk that still works.

--dry-run
    Print what would be done, and change nothing. It never prompts. The control
    plane checks the request, so a dry run needs the same permission and fails
    with the same error as the real command. Only the approval code of machine approve
    is not checked.

    A command that can stop, move or remove workloads prints its impact, for all
    matches of --selector together. Without --dry-run it prints that to standard
    error before it asks, also with --yes. With -o json, it is the field "impact".

--wait, --timeout DURATION
    Without --wait, a command returns once the control plane has accepted the
    change. With it, the command returns once the change has taken effect, and
    exits with 1 if it failed or --timeout passed. Meanwhile it repeats its stage
    and the elapsed time on standard error, in every output format. Interrupting
    the wait does not cancel the change. With --selector, each target is waited
    for in turn, and the first failure stops the rest. machine config set does
    that by default.

--watch
    Print a list again whenever it changes, until interrupted. A new age or
    last-seen time does not count as a change.

--output table|wide|json|yaml|name|csv, --no-headers
    "wide" adds columns to the lists that have more to show. "json" and "yaml"
    print the same fields, and print errors to standard error in that format.
    "name" prints one name or ID for each row of a list. "csv" has the columns of
    "wide", and puts an apostrophe before text that a spreadsheet would run as a formula.

Results go to standard output and everything else to standard error. Color is used only
on terminals; set NO_COLOR to disable it.

Exit codes:
  0  success
  1  refused or failed, or the setup, apply or health check shown has failed
  2  invalid flags, arguments or input
  3  control plane unreachable
  4  not found
  5  not logged in, or permission denied
  6  conflict with the current state (the error lists the allowed actions)`
