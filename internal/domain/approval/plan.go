// Package approval prepares the review in which an operator approves the setups of many machines
// at once. It names the machines, groups equal plans, and computes a digest of the plans, so
// that a confirmation applies only to the plans that were shown. The CLI and the console both show
// the review.
//
// Each machine is still approved by its own request, in which the control plane compares the
// plan's digest and decides whether the operator must also confirm the serial number.
package approval

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
)

// A Planner holds the calls to the control plane that planning a review needs.
type Planner struct {
	// Plan returns the plan for one machine, as api.SetupService.PlanSetup does.
	Plan func(serverUUID string, q api.SetupRequest) (api.SetupPlan, error)
	// LiveNodes lists the nodes whose hostnames are in use. It is called at most once, when a hostname
	// pattern with a counter first produces a name that is taken.
	LiveNodes func() ([]api.Node, error)
}

// Sort orders machines by serial number, so that a hostname pattern always numbers them in the same order.
func Sort(machines []api.MachineDetail) {
	slices.SortFunc(machines, func(a, b api.MachineDetail) int {
		return cmp.Or(cmp.Compare(a.Serial, b.Serial), cmp.Compare(a.ServerUUID, b.ServerUUID))
	})
}

// PlanOne plans the setup of one machine. q.Hostname may be a pattern, as for Plan. It returns the
// request to approve the plan with.
func PlanOne(serverUUID, serial string, q api.SetupRequest, plan Planner) (api.SetupRequest, api.SetupPlan, error) {
	names, err := newNamer(q.Hostname)
	if err != nil {
		return q, api.SetupPlan{}, err
	}
	return names.plan(serverUUID, serial, q, plan)
}

// Plan plans the setups of machines, all with the options in q. q.Hostname may be a pattern with
// {serial}, or with a counter such as {01}, which gives the first number and the width. The machines
// are numbered in the given order, and names that are taken are skipped.
//
// A machine that cannot be set up is listed as refused. Any other error ends the planning.
func Plan(machines []api.MachineDetail, q api.SetupRequest, plan Planner) (Review, error) {
	names, err := newNamer(q.Hostname)
	if err != nil {
		return Review{}, err
	}
	if len(machines) > 1 && names.isLiteral() {
		return Review{}, api.Invalid("hostname", "%s cannot share a hostname; use a pattern such as r1-n{01} or r1-{serial}",
			api.Count(len(machines), "machine"))
	}
	if len(machines) > 1 && hasFixedAddress(q.Network) {
		return Review{}, api.Invalid("network", "%s cannot share a fixed address; use DHCP, or approve them one by one",
			api.Count(len(machines), "machine"))
	}
	var entries []Entry
	var refused []Refusal
	for _, m := range machines {
		request, p, err := names.plan(m.ServerUUID, m.Serial, q, plan)
		if err == nil {
			err = checkApprovable(m, p)
		}
		switch {
		case err == nil:
			entries = append(entries, newEntry(m.MachineView, request, p))
		case api.IsCode(err, api.CodeConflict), api.IsCode(err, api.CodeInvalid), api.IsCode(err, api.CodeNotFound):
			refused = append(refused, Refusal{m.ServerUUID, m.Serial, err.Error()})
		default:
			return Review{}, err
		}
	}
	return Review{Digest: digest(entries), Groups: group(entries), Refused: refused}, nil
}

// checkApprovable returns a CodeConflict problem if the machine is disconnected, or if its plan says
// that it must be approved individually.
func checkApprovable(m api.MachineDetail, p api.SetupPlan) error {
	if r := m.RegistrationRecord; r != nil && r.DisconnectReason != "" {
		return api.Problemf(api.CodeConflict, "it is disconnected: %s", r.DisconnectReason)
	}
	if p.Hold != "" {
		return api.Problemf(api.CodeConflict, "%s", p.Hold)
	}
	return nil
}

// hasFixedAddress reports whether a netplan file is valid and gives any interface a static address.
func hasFixedAddress(netplan string) bool {
	n, err := resource.ParseNetwork("netplan file", []byte(netplan))
	return err == nil && slices.ContainsFunc(n.Links(), func(l resource.Link) bool { return len(l.Addresses) > 0 })
}

const serialVariable = "{serial}"

var counterVariable = regexp.MustCompile(`\{[0-9]{1,9}\}`)

// maxTakenNames limits how many requests the search for one free hostname makes. A counter skips the
// hostnames of live nodes without a request, but each name that an imported machine or a running setup
// has reserved takes one request.
const maxTakenNames = 1000

// A namer generates a unique hostname for each machine of a review.
type namer struct {
	pattern string
	counter string            // as written in the pattern, or ""
	next    int               // the counter's value
	used    map[string]bool   // the hostnames that earlier machines of this review received
	owners  map[string]string // the server UUIDs of live nodes, by hostname; nil until it is needed
}

func newNamer(pattern string) (*namer, error) {
	n := &namer{pattern: pattern, counter: counterVariable.FindString(pattern), used: map[string]bool{}}
	n.next, _ = strconv.Atoi(strings.Trim(n.counter, "{}")) // 0 without a counter
	// Check the pattern by expanding it with a sample serial number.
	if strings.ContainsAny(pattern, "{}") && !api.ValidHostname(n.expand("s")) {
		return nil, api.Invalid("hostname", "%.80q does not give a single DNS label; "+
			"a pattern may have {serial} and one counter, as in r1-n{01}", pattern)
	}
	if n.counter != "" && strings.Trim(n.expand("s"), "0123456789") == "" {
		return nil, api.Invalid("hostname", "%.80q gives names of only digits, which resolvers take for addresses; "+
			"add a prefix, as in n{01}", pattern)
	}
	return n, nil
}

// isLiteral reports whether the pattern is a plain hostname, without variables.
func (n *namer) isLiteral() bool { return n.pattern != "" && !strings.Contains(n.pattern, "{") }

// expand returns the pattern with serial and the counter's current value filled in.
func (n *namer) expand(serial string) string {
	name := strings.ReplaceAll(n.pattern, serialVariable, serial)
	if n.counter == "" {
		return name
	}
	return strings.Replace(name, n.counter, fmt.Sprintf("%0*d", len(n.counter)-len("{}"), n.next), 1)
}

// name returns the next hostname to request for a machine, or "" to let the control plane choose.
// attempt is the number of names that were already tried for the machine. A counter advances with
// each call, and skips the hostnames that are known to belong to other machines.
func (n *namer) name(uuid, serial string, attempt int) string {
	switch {
	case n.counter != "":
		for {
			name := n.expand(inventory.DefaultHostname(serial, uuid, 0))
			n.next++
			if owner, taken := n.owners[inventory.Hostname(name)]; !taken || owner == uuid {
				return name
			}
		}
	case n.pattern != "":
		return n.expand(inventory.DefaultHostname(serial, uuid, attempt))
	case attempt == 0:
		return ""
	}
	// Attempt 0 left the choice to the control plane, so the default names start with attempt 1.
	return inventory.DefaultHostname(serial, uuid, attempt-1)
}

// plan plans a machine's setup with the first hostname that is free, and returns q with that hostname.
// A machine that is refused still uses up a value of the counter. That leaves a gap in the numbering,
// which the machine fills when it is approved later.
func (n *namer) plan(uuid, serial string, q api.SetupRequest, plan Planner) (api.SetupRequest, api.SetupPlan, error) {
	for attempt := range maxTakenNames {
		q.Hostname = n.name(uuid, serial, attempt)
		p, err := plan.Plan(uuid, q)
		name := inventory.Hostname(p.Hostname)
		isUsedInReview := err == nil && n.used[name]
		isGenerated := q.Hostname != "" && !n.isLiteral()
		if isUsedInReview || (isGenerated && isNameTaken(err)) {
			if err := n.readOwners(plan); err != nil {
				return q, api.SetupPlan{}, err
			}
			continue
		}
		if err == nil {
			n.used[name] = true
		}
		return q, p, err
	}
	return q, api.SetupPlan{}, api.Invalid("hostname", "%d names are taken, up to %s; start the counter after that",
		maxTakenNames, q.Hostname)
}

// readOwners loads the hostnames of all live nodes once, so that a counter can skip them without
// a request for each name.
func (n *namer) readOwners(plan Planner) error {
	if n.counter == "" || n.owners != nil {
		return nil
	}
	nodes, err := plan.LiveNodes()
	n.owners = map[string]string{}
	for _, node := range nodes {
		n.owners[inventory.Hostname(node.Hostname)] = node.ServerUUID
	}
	return err
}

// isNameTaken reports whether err is the control plane's refusal of a hostname that is in use.
func isNameTaken(err error) bool {
	p, ok := errors.AsType[*api.Problem](err)
	if !ok || p.Code != api.CodeConflict {
		return false
	}
	return len(p.Errors) > 0 && p.Errors[0].Field == "hostname"
}
