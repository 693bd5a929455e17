package console

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// requirePowerID returns why a machine cannot take a power action, or "" if it has an ID by which the
// power API knows it.
func requirePowerID(m api.MachineView) string {
	if m.PowerID() == "" {
		return "The machine is neither registered nor imported."
	}
	return ""
}

func powerState(m api.MachinePower) value {
	v := badge(m.State).withDetail(m.Error)
	if m.Error != "" {
		v.Badge = display.Danger
	}
	return v
}

func powerOperation(o *api.PowerOperation) value {
	if o == nil {
		return value{}
	}
	v := value{Text: stateLabel(o.Action) + ": " + string(o.Outcome), Badge: display.SeverityOf(o.Outcome)}
	return v.withDetail(cmp.Or(o.Error, o.RequestedBy))
}

func powerPage(r *request) (*page, error) {
	p := r.sectionPage()
	machines, err := r.api.PowerStates(r.ctx, api.PowerFilter{Paging: r.paging()})
	if err != nil {
		return p, err
	}
	t := newTable(
		empty{
			Title:   "No BMCs",
			Text:    "Confirm a machine's BMC on its page, and muster can power it on and off.",
			Command: "muster machine bmc confirm MACHINE --username NAME",
		},
		"Machine", "Power", "Observed", "BMC", "Last action",
	)
	t.Bulk = []button{r.button("power-on"), r.button("power-off"), r.button("power-cycle")}
	for _, m := range machines.Items {
		b := orZero(m.BMC)
		t.add(
			m.ID,
			link(m.Name, href("/machines", m.ID, "power")),
			powerState(m),
			at(m.ObservedAt),
			mono(b.Address).withDetail(string(b.Protocol)),
			powerOperation(m.Operation),
		)
	}
	return p.add(newCard("", t.paginate(r, machines.Next))), nil
}

func machinePowerAndBootTab(r *request, p *page, m api.MachineDetail) error {
	p.Buttons = append(p.Buttons, linkButton("Serial console", href("/machines", m.ID, "serial-console")),
		linkButton("Setup log", href("/machines", m.ID, "setup")).hiddenIf(orZero(m.RegistrationRecord).SetupAttempt == 0))
	if err := addPowerCards(r, p, m); err != nil {
		return err
	}
	return addNetworkBootCards(r, p, m)
}

func addPowerCards(r *request, p *page, m api.MachineDetail) error {
	if reason := requirePowerID(m.MachineView); reason != "" {
		p.add(newCard("", empty{Title: "No power control", Text: reason}))
		return nil
	}
	power, err := r.api.MachinePower(r.ctx, m.PowerID())
	if err != nil {
		return err
	}
	buttons := func(ids ...string) []button { return machineButtonsFor(r, m.MachineView, ids...) }
	ownership := newCard("Ownership", properties{{
		"Ownership",
		text(stateLabel(power.Ownership)).withDetail("muster never powers a shared machine."),
	}}).withButtons(buttons("machine-ownership")...)
	b := power.BMC
	if b == nil {
		none := empty{Title: "No confirmed BMC", Text: prefixed("Suggested address: ", power.SuggestedAddress)}
		if power.Account != nil {
			none.Text = "muster's own account: " + describeBMCAccount(power.Account) + ". " + none.Text
		}
		p.add(columns{newCard("BMC", none).withButtons(buttons("bmc-confirm")...), ownership})
		return nil
	}
	state := properties{
		{"State", powerState(power)},
		{"Observed", at(power.ObservedAt)},
		{"Last action", powerOperation(power.Operation)},
	}
	bmc := properties{
		{"Address", mono(b.Address)},
		{"Protocol", text(b.Protocol)},
		{"User", text(b.Username)},
		{"Own account", text(describeBMCAccount(power.Account))},
		{"Accepted identity", mono(b.AcceptedIdentity)},
		{"Certificate SHA-256", mono(b.Fingerprint)},
		{"Clock when confirmed", text(b.DescribeClock())},
		{"Confirmed", changedBy(b.ConfirmedAt, b.ConfirmedBy)},
	}
	controls := buttons("power-on", "power-off", "power-cycle", "power-next-boot", "power-identify")
	p.add(
		newCard("Power", state.withoutEmpty()).withButtons(controls...),
		columns{newCard("BMC", bmc.withoutEmpty()).withButtons(buttons("bmc-confirm", "bmc-rm")...), ownership},
	)
	return nil
}

// powerAction returns the action that corresponds to "muster machine power VERB". addFields adds the
// action's fields to the dialog, stores their input in the request, and returns the command's flags.
func powerAction(
	verb, label string,
	kind api.PowerAction,
	addFields func(d *dialog, q *api.PowerRequest) []string,
) machineAction {
	return machineAction{
		action: action{
			ID:          "power-" + verb,
			Label:       label,
			Operation:   api.OpRequestPower,
			Destructive: kind.CutsPower(),
			DryRun:      true,
		},
		Blocker: requirePowerID,
		Many: func(r *request, d *dialog, s machineSelection) error {
			if len(s.items) > api.MaxPowerMachines {
				d.Blocked = fmt.Sprintf("One power request takes at most %d machines. Select fewer.", api.MaxPowerMachines)
				return nil
			}
			q := api.PowerRequest{Action: kind}
			for _, m := range s.items {
				q.Machines = append(q.Machines, m.PowerID())
			}
			flags := addFields(d, &q)
			d.Command = command(slices.Concat([]string{"machine", "power", verb}, q.Machines, flags)...)
			d.Done = "Requested the action; its result appears once the BMC confirms it"
			d.Location = "/power"
			if len(q.Machines) == 1 {
				d.Location = href("/machines", q.Machines[0], "power")
			}
			d.Run = func(ctx context.Context) error {
				q := q // a copy, because a dry run fills in a dummy reason, which the real request must not get
				q.Confirm = d.confirmedModules(ctx)
				q.Reason = reasonInput{text: q.Reason}.value(ctx)
				return errorOf(r.api.RequestPower(ctx, q))
			}
			return nil
		},
	}
}

func cutPowerFields(d *dialog, q *api.PowerRequest) []string {
	d.Text = "Cutting the power does not shut the operating system down. A node must be drained first."
	q.Force = d.checkbox(field{
		Name:  "force",
		Label: "Ignore the disruption budget",
		Help: "Also cuts the power of nodes that are not drained, and during a step, which may be writing firmware. " +
			"The override is recorded in the audit log.",
	}, false)
	q.Reason = d.text(field{Name: "reason", Label: "Reason", Help: "It is recorded in the audit log."})
	return []string{toggle("now", q.Force), option("reason", q.Reason)}
}

var powerActions = []machineAction{
	powerAction("on", "Power on", api.PowerActionOn, func(d *dialog, _ *api.PowerRequest) []string {
		d.Text = "Several machines start two seconds apart."
		return nil
	}),
	powerAction("off", "Power off", api.PowerActionOff, func(d *dialog, q *api.PowerRequest) []string {
		graceful := d.checkbox(field{
			Name:  "graceful",
			Label: "Shut down instead",
			Help:  "Asks the operating system, and fails if the machine is still on after 2 minutes.",
		}, false)
		if graceful {
			q.Action = api.PowerActionShutdown
		}
		return append(cutPowerFields(d, q), toggle("graceful", graceful))
	}),
	powerAction("cycle", "Power cycle", api.PowerActionCycle, cutPowerFields),
	powerAction("next-boot", "Set next boot", api.PowerActionNextBoot, func(d *dialog, q *api.PowerRequest) []string {
		d.Text = "It applies to the next boot only."
		q.Device = api.BootDevice(d.choose(field{
			Name:    "device",
			Label:   "Device",
			Value:   string(api.BootDeviceNetwork),
			Options: choicesOf(api.BootDevices...),
		}))
		return []string{option("device", q.Device)}
	}),
	powerAction("identify", "Identify light", api.PowerActionIdentifyOn, func(d *dialog, q *api.PowerRequest) []string {
		q.Action = api.PowerAction(d.choose(field{
			Name:    "action",
			Label:   "Light",
			Value:   string(api.PowerActionIdentifyOn),
			Options: []choice{{string(api.PowerActionIdentifyOn), "On"}, {string(api.PowerActionIdentifyOff), "Off"}},
		}))
		return []string{toggle("off", q.Action == api.PowerActionIdentifyOff)}
	}),
	{
		action:  action{ID: "bmc-confirm", Label: "Confirm BMC", Operation: api.OpConfirmBMC},
		Blocker: requirePowerID,
		One:     buildConfirmBMC,
	},
	{
		action:  action{ID: "bmc-rm", Label: "Remove BMC", Operation: api.OpRemoveBMC, Destructive: true, DryRun: true},
		Blocker: requirePowerID,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			id := m.PowerID()
			d.Text = "Its password is deleted, and muster can no longer power or fence the machine."
			d.Command = command("machine", "bmc", "rm", id)
			d.Done = "Removed the BMC of " + m.Name
			d.Run = func(ctx context.Context) error { return r.api.RemoveBMC(ctx, id) }
			return nil
		},
	},
	{
		action: action{
			ID:        "machine-ownership",
			Label:     "Change ownership",
			Operation: api.OpChangeMachines,
			DryRun:    true,
		},
		Blocker: requirePowerID,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			power, err := r.api.MachinePower(r.ctx, m.PowerID())
			ownership := d.choose(field{
				Name:    "ownership",
				Label:   "Ownership",
				Value:   string(power.Ownership),
				Options: choicesOf(api.Ownerships...),
			})
			d.Text = "muster never powers or erases a shared machine. " +
				"Marking it as shared removes its BMC and ends its erasures, even a running one."
			d.Command = command("machine", "set", power.ID, option("ownership", ownership))
			d.Done = "Changed the ownership of " + m.Name
			d.Run = changeSettings(r, m, api.MachineChange{Ownership: api.Ownership(ownership)})
			return err
		},
	},
}

// buildConfirmBMC builds the dialog that stores a BMC's address and credentials. A Redfish BMC's
// certificate is fetched only when the operator submits without a fingerprint. Merely opening the
// dialog must not connect to an address that an untrusted machine has suggested.
func buildConfirmBMC(r *request, d *dialog, m api.MachineDetail) error {
	power, err := r.api.MachinePower(r.ctx, m.PowerID())
	old := orZero(power.BMC)
	address := cmp.Or(old.Address, power.SuggestedAddress)
	help := "HOST or HOST:PORT."
	if power.BMC == nil && power.SuggestedBy == api.SuggestedByInventory {
		help = "The machine itself reported " + address + ". " +
			"Check that before you enter it, because it will receive the password."
		address = "" // not prefilled: a compromised machine could name any address to get the password
	}
	q := api.ConfirmBMCRequest{
		Protocol: api.BMCProtocol(d.choose(field{
			Name:    "protocol",
			Label:   "Protocol",
			Value:   string(cmp.Or(old.Protocol, api.BMCRedfish)),
			Options: literalChoices(api.BMCRedfish, api.BMCIPMI),
		})),
		Address:  d.text(field{Name: "address", Label: "Address", Required: true, Value: address, Help: help}),
		Username: d.text(field{Name: "username", Label: "User", Required: true, Value: old.Username}),
		Password: d.password(field{
			Name:     "password",
			Label:    "Password",
			Required: true,
			Help:     "It is stored encrypted and never shown.",
		}),
	}
	if q.Protocol == api.BMCRedfish {
		q.Fingerprint = d.text(field{
			Name:  "fingerprint",
			Label: "Certificate SHA-256",
			Value: old.Fingerprint,
			Help:  "Leave it empty and submit to see the BMC's certificate. The password is not sent until this is filled in.",
		})
	}
	q.AllowCipherSuite3 = d.checkbox(field{
		Name:  "allow_cipher_suite_3",
		Label: "Allow cipher suite 3 (SHA-1)",
		Help:  "For an old BMC that lacks IPMI's cipher suite 17. The serial console always uses IPMI.",
	}, old.AllowCipherSuite3)
	q.AcceptIdentity = d.text(field{
		Name:  "accept_identity",
		Label: "Accept identity",
		Value: old.AcceptedIdentity,
		Help: "Only for a BMC that is refused although it is this machine's: the value that the refusal lists. " +
			"muster will power and fence whatever reports it. This is recorded in the audit log.",
	})
	d.Text = "muster logs in and checks that the BMC reports this machine's UUID or serial number."
	d.Done = "Confirmed the BMC of " + m.Name
	d.Command = command("machine", "bmc", "confirm", power.ID, option("protocol", q.Protocol),
		option("address", q.Address), option("username", orPlaceholder(q.Username, "NAME")),
		option("fingerprint", q.Fingerprint), toggle("allow-cipher-suite-3", q.AllowCipherSuite3),
		option("accept-identity", q.AcceptIdentity))
	d.Run = func(ctx context.Context) error {
		if q.Protocol != api.BMCRedfish || q.Fingerprint != "" {
			_, err := r.api.ConfirmBMC(ctx, power.ID, q)
			if p, ok := errors.AsType[*api.Problem](err); ok && p.Type == api.TypeUnacceptedIdentity {
				// Show the refusal at the field that resolves it, which the operator may not have noticed.
				message := strings.Replace(err.Error(), "--accept-identity", "this field", 1)
				return api.Invalid("accept_identity", "%s", message)
			}
			return err
		}
		certificate, err := r.api.ProbeBMC(ctx, api.ProbeBMCRequest{Address: q.Address})
		if p, ok := errors.AsType[*api.Problem](err); ok && p.Type == api.TypeBMCUnreachable {
			return api.Invalid("protocol", "%v; if the BMC lacks Redfish, choose ipmi", err)
		}
		if err != nil {
			return err
		}
		return api.Invalid("fingerprint", "the BMC presents %s; compare that with the BMC's own settings, "+
			"and enter it here to pin it", certificate.Fingerprint)
	}
	return err
}

// describeBMCAccount returns the state of muster's own account in a BMC, with its error. It returns "" for nil.
func describeBMCAccount(a *api.BMCAccount) string {
	if a == nil {
		return ""
	}
	return stateLabel(a.State) + prefixed(": ", a.Error)
}
