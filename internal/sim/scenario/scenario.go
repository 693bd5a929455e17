package scenario

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A Scenario is a timed list of operator actions and faults.
type Scenario struct {
	Comment []string
	Seed    uint64
	Until   time.Duration // time by which the fleet must have converged
	Steps   []Step        // sorted by time
	// Explain adds the planner's actions, waits and refusals to the transcript.
	Explain bool
}

// A Step is one operator action or fault.
type Step struct {
	At    time.Duration
	Words []string
}

func (s Step) String() string { return "at " + formatDuration(s.At) + " " + strings.Join(s.Words, " ") }

// formatDuration formats d without trailing zero units.
func formatDuration(d time.Duration) string {
	s := d.String()
	if strings.HasSuffix(s, "m0s") {
		s = s[:len(s)-2]
	}
	if strings.HasSuffix(s, "h0m") {
		s = s[:len(s)-2]
	}
	return s
}

// String formats the scenario in the syntax that Parse accepts.
func (s Scenario) String() string {
	b := new(strings.Builder)
	for _, c := range s.Comment {
		fmt.Fprintln(b, "#", c)
	}
	fmt.Fprintln(b, "seed", s.Seed)
	for _, step := range s.Steps {
		fmt.Fprintln(b, step)
	}
	fmt.Fprintln(b, "until", formatDuration(s.Until))
	return b.String()
}

// Parse reads a scenario: a line "seed N", lines "at TIME STEP", and a line "until
// TIME". Lines that begin with # are comments. Lines that begin with a space are a
// transcript and are ignored. In the steps below, D is a duration.
//
//	adopt MACHINE [LABEL=VALUE]...         enroll a new machine with a token
//	label MACHINE LABEL=VALUE...           set labels
//	deploy MODULE VERSION [DEFECT]         add a version of a catalog module; DEFECT is broken, cutoff, poison or crash=D
//	value MACHINE NAME=VALUE...            declare only values on the node; a value, label or secret with "bad" or "poison" is harmful
//	apply OBJECT...                        change several objects at once: MACHINE,LABEL=VALUE or MODULE,VERSION[,OPTION]...[,DEFECT]
//	                                       OPTION is replicas=N, group=LABEL-VALUE, durable or file=PATH
//	deploy vm|ceph-vm VERSION              add a version of a virtual machine with local or Ceph disks
//	pin MACHINE VERSION                    add a version of the module named "pinned", placed on that machine
//	key create|revoke                      create an API key, or revoke all
//	backup                                 copy the database
//	restore                                go back to the copy; the operator then ends recovery mode, and accepts each node's rollback
//	accept MACHINE                         accept the node's rollback to the database's declaration, without waiting for its turn
//	lie MACHINE                            falsely report running every virtual machine, and a generation that was never issued
//	reboot MACHINE...                      start a rolling reboot
//	patch MACHINE...                       offer the machines updates, and start a patch
//	patch_no_reboot MACHINE...             the same, but decline the reboot
//	window D                               open a daily maintenance window now, with a recurring patch of rack r1; 0s removes both
//	declare MACHINE nothing|file|DISK      replace the resources that are declared directly on the node
//	jam MACHINE write|read                 make the declared file unwritable, or also unreadable
//	give_up MACHINE                        tell the agent to stop managing the declared file
//	rollout MODULE|reboot ACTION           pause, resume, force or undo
//	secret VALUE                           rotate the secret that the catalog's modules use
//	budget AMOUNT                          set how many nodes may be unavailable at once
//	undeploy MODULE                        remove a module
//	node MACHINE EVENT                     quiesce, force_quiesce, resume, no_provision, graceful_remove or expunge
//	readd MACHINE [LABEL=VALUE]...         wipe the machine and enroll it again
//	duplicate_uuid MACHINE                 enroll another machine with the same UUID
//	duplicate_nic MACHINE                  enroll another machine with the same MAC address
//	command MACHINE KIND                   report_now, rekey, reboot or reboot_drained
//	power MACHINE on|off|cycle [now]       request a power action; "now" overrides the disruption budget
//	claim MACHINE D                        an external scheduler claims the node
//	net [loss=P] [duplicate=P] [delay=D]   set network faults; no arguments clears them
//	partition MACHINE D                    drop all its messages
//	slow MACHINE DELAY D                   delay each of its messages by up to DELAY
//	second_address                         the control plane advertises a second address from now on
//	unreachable 1|2 D                      drop all messages to and from that address of the control plane
//	certificates D                         set the lifetime of the node certificates that are issued from now on
//	ca rotate|retire|force_retire          add a version of the CA, or stop trusting the old one
//	power_cut_saving MACHINE N             cut the power at the Nth point from now that is just before or after it saves a credential
//	lose_credential MACHINE N              lose the Nth reply from now that carries a new key or certificate
//	off MACHINE|all D                      cut the power
//	power_cut MACHINE N                    cut the power during the Nth effect from now
//	stall MACHINE D                        the next creation or update of a container takes D
//	lock MACHINE D                         another program holds the package manager's lock
//	fail_reboot MACHINE N                  the reboot command of the Nth order from now fails
//	lose_permission MACHINE N              lose the Nth reply from now to a request for permission
//	fail_silently MACHINE N                the next N effects report success but do nothing
//	shift_clock MACHINE D                  move its clock by D
//	lose_state MACHINE                     erase the agent's saved state and its list of managed resources
//	unhealthy MACHINE MODULE D             keep the module from serving on the machine
//	pull MACHINE DISK                      remove a disk: 0, 1, or n2.1 for one that came with n2
//	plug MACHINE DISK                      insert a disk, wherever it was
//	blank MACHINE DISK                     erase a disk
//	disk MACHINE DISK EVENT                adopt, remove, keep or expunge
//	clock N                                restart the control plane with a clock that is N days ahead; 0 corrects it
//	confirm_clock                          confirm that the control plane's clock is right
//	kill D                                 kill the control plane
//	kill_on_commit D                       kill the control plane between a commit and the response
func Parse(text io.Reader) (s Scenario, err error) {
	in := bufio.NewScanner(text)
	for n := 1; in.Scan(); n++ {
		words := strings.Fields(in.Text())
		lineError := func(problem string) error { return fmt.Errorf("line %d: %q: %s", n, in.Text(), problem) }
		switch {
		case len(words) == 0, strings.HasPrefix(in.Text(), " "):
		case strings.HasPrefix(in.Text(), "#"):
			s.Comment = append(s.Comment, strings.TrimSpace(in.Text()[1:]))
		case words[0] == "seed" && len(words) == 2:
			if s.Seed, err = strconv.ParseUint(words[1], 10, 64); err != nil {
				return s, lineError("the seed must be a number")
			}
		case words[0] == "until" && len(words) == 2:
			if s.Until, err = time.ParseDuration(words[1]); err != nil {
				return s, lineError("invalid duration")
			}
		case words[0] == "at" && len(words) > 2:
			step := Step{Words: words[2:]}
			if step.At, err = time.ParseDuration(words[1]); err != nil {
				return s, lineError("invalid step time")
			}
			if err := step.checkSyntax(); err != nil {
				return s, lineError(err.Error())
			}
			s.Steps = append(s.Steps, step)
		default:
			return s, lineError(`expected "seed", "at" or "until"`)
		}
	}
	slices.SortStableFunc(s.Steps, func(a, b Step) int { return int(a.At - b.At) })
	return s, in.Err()
}

// stepSyntax gives each step's minimum number of words and the type of its last word.
var stepSyntax = map[string]struct {
	least int
	last  string
}{
	// Nodes.
	"adopt": {2, ""}, "label": {3, ""}, "node": {3, ""}, "readd": {2, ""}, "command": {3, ""}, "power": {3, ""},
	"claim": {3, "time"}, "declare": {3, ""}, "give_up": {2, ""}, "duplicate_uuid": {2, ""}, "duplicate_nic": {2, ""},
	// Modules and rollouts.
	"deploy": {3, ""}, "undeploy": {2, ""}, "pin": {3, "number"}, "secret": {2, ""}, "rollout": {3, ""},
	"value": {3, ""}, "apply": {2, ""},
	"budget": {2, ""}, "window": {2, "time"}, "reboot": {2, ""}, "patch": {2, ""}, "patch_no_reboot": {2, ""},
	// Disks.
	"disk": {4, ""}, "pull": {3, ""}, "plug": {3, ""}, "blank": {3, ""},
	// Faults of the network and of machines.
	"net": {1, ""}, "partition": {3, "time"}, "slow": {4, "time"}, "off": {3, "time"}, "power_cut": {3, "number"},
	"fail_silently": {3, "number"}, "stall": {3, "time"}, "shift_clock": {3, "time"}, "unhealthy": {4, "time"},
	"lose_state": {2, ""}, "jam": {3, ""}, "lie": {2, ""},
	"lock": {3, "time"}, "fail_reboot": {3, "number"}, "lose_permission": {3, "number"},
	"second_address": {1, ""}, "unreachable": {3, "time"},
	// Credentials.
	"certificates": {2, "time"}, "ca": {2, ""}, "power_cut_saving": {3, "number"}, "lose_credential": {3, "number"},
	// The control plane.
	"kill": {2, "time"}, "kill_on_commit": {2, "time"}, "clock": {2, "number"}, "confirm_clock": {1, ""},
	"key": {2, ""}, "backup": {1, ""}, "restore": {1, ""}, "accept": {2, ""},
}

func (s Step) checkSyntax() error {
	syntax, known := stepSyntax[s.Words[0]]
	last := s.Words[len(s.Words)-1]
	switch {
	case !known:
		return fmt.Errorf("unknown step %q", s.Words[0])
	case len(s.Words) < syntax.least:
		return fmt.Errorf("step %s needs at least %d words", s.Words[0], syntax.least)
	case s.Words[0] == "unreachable" && !slices.Contains([]string{"1", "2"}, s.Words[1]):
		return errors.New("the address must be 1 or 2")
	case syntax.last == "number":
		_, err := strconv.Atoi(last)
		return err
	case syntax.last == "time":
		_, err := time.ParseDuration(last)
		return err
	case s.Words[0] == "net":
		_, err := parseNetwork(s.Words[1:])
		return err
	case s.Words[0] == "deploy":
		if err := checkModule(s.Words[1]); err != nil {
			return err
		}
		if _, err := strconv.Atoi(s.Words[2]); err != nil {
			return err
		}
		if len(s.Words) > 3 {
			_, err := defect(strings.Join(s.Words[3:], " ")).lifetime()
			return err
		}
	}
	return nil
}

func parseNetwork(words []string) (n network, err error) {
	for _, word := range words {
		name, value, _ := strings.Cut(word, "=")
		switch name {
		case "loss":
			n.loss, err = strconv.ParseFloat(value, 64)
		case "duplicate":
			n.duplicate, err = strconv.ParseFloat(value, 64)
		case "delay":
			n.delay, err = time.ParseDuration(value)
		default:
			err = fmt.Errorf("unknown network setting %q", name)
		}
		if err != nil {
			return n, err
		}
	}
	return n, nil
}

// parseLabels parses LABEL=VALUE words.
func parseLabels(words []string) map[string]string {
	all := map[string]string{}
	for _, word := range words {
		k, v, _ := strings.Cut(word, "=")
		all[k] = v
	}
	return all
}
