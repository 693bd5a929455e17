package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

var approveSetupAction = machineAction{
	action:  action{ID: "approve-setup", Label: "Approve setup", Permission: api.ActSetupApprove, Destructive: true},
	Blocker: registrationAccepts(lifecycle.ApproveSetup),
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		d.Title, d.Wide, d.Submit = "Approve the setup of", true, "Erase disks and install"
		request, args := setupFields(d, m)
		confirm := confirmMachine(d, m.MachineView)
		d.Command = command(slices.Concat([]string{"registration", "approve-setup", machineArgument(m.MachineView)}, args)...)
		d.Details = []component{machineFacts(m.MachineView)}
		plan, err := r.api.PlanSetup(r.ctx, m.ServerUUID, request)
		if err != nil {
			d.Details = append(d.Details, surveyedDisks(m))
			return err
		}
		d.Revision, d.Details = plan.Digest, append(d.Details, destructionNotice(plan), newPoolDiagram(plan)) // a large pool must not push the notice out of view
		if len(plan.Warnings) > 0 {
			d.Details = append(d.Details, notice{Tone: warning, Items: plan.Warnings})
		}
		d.Done, d.Location = "Approved the setup of "+m.Name, href("/machines", m.ID, "setup")
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.ApproveSetup(ctx, m.ServerUUID, api.SetupApproval{SetupRequest: request, Plan: plan.Digest, Confirm: confirm}))
		}
		return nil
	},
}

// setupFields adds the layout choices, and returns them as a request and as flags.
func setupFields(d *dialog, m api.MachineDetail) (s api.SetupRequest, args []string) {
	automatic := []choice{{"", "Automatic"}}
	s.Hostname = d.text(field{Name: "hostname", Label: "Hostname", Placeholder: cmp.Or(orZero(m.Expected).Hostname, "Optional")})
	s.Layout = d.choose(field{Name: "layout", Label: "Layout", Options: append(automatic, literalChoices(api.Layouts...)...)})
	s.Pool = api.PoolKind(d.choose(field{Name: "pool", Label: "File system", Options: append(automatic, literalChoices(api.PoolKinds...)...)}))
	var disks []choice
	hasOwnPool := false
	for _, disk := range orZero(m.RegistrationRecord).Disks {
		disks = append(disks, choice{disk.Path, joinNonEmpty(disk.Path, diskName(disk), formatDiskSize(disk.Size))})
		hasOwnPool = hasOwnPool || slices.ContainsFunc(disk.Contents, func(c api.Content) bool { return c.Stamp == m.ServerUUID })
	}
	if hasOwnPool {
		s.Rebuild = d.checkbox(field{Name: "rebuild", Label: "Replace this machine's existing pool, and lose its data"}, false)
	}
	s.Exclude = d.checkboxes(field{Name: "exclude", Label: "Leave these disks untouched", Options: disks})
	s.Width = d.optionalNumber(field{Name: "width", Label: "Disks per group", Placeholder: "Automatic", Advanced: true})
	s.Spares = d.optionalNumber(field{Name: "spares", Label: "Hot spares", Placeholder: "Automatic", Advanced: true})
	s.Compression = d.choose(field{Name: "disk_compress", Label: "Compression", Options: append(automatic, literalChoices(api.Compressions...)...), Advanced: true})
	s.NoCache = d.checkbox(field{Name: "no_cache", Label: "Use no disk as a read cache", Advanced: true}, false)
	optional := func(n *int) string {
		if n == nil {
			return ""
		}
		return strconv.Itoa(*n)
	}
	return s, []string{
		option("hostname", s.Hostname), option("layout", s.Layout), option("pool", s.Pool), option("exclude", strings.Join(s.Exclude, ",")),
		option("width", optional(s.Width)), option("spares", optional(s.Spares)), option("compression", s.Compression), toggle("no-cache", s.NoCache), toggle("rebuild", s.Rebuild),
	}
}

func destructionNotice(plan api.SetupPlan) notice {
	members := plan.Members()
	n := notice{Tone: warning, Title: "Everything on " + api.Count(len(members), "disk") + " will be destroyed", Text: "The survey found no data on them."}
	for _, disk := range members {
		if contents := diskContents(disk, plan.ServerUUID); contents != "" {
			n.Tone, n.Text = danger, "This data will be lost:"
			n.Items = append(n.Items, disk.Path+", "+disk.Describe()+": "+contents)
		}
	}
	return n
}

// surveyedDisks draws a machine's disks while there is no plan for them.
func surveyedDisks(m api.MachineDetail) poolDiagram {
	p := poolDiagram{Title: "No pool can be built with these choices"}
	p.addGroup("Disks", false, orZero(m.RegistrationRecord).Disks, m.ServerUUID)
	return p
}

// A poolDiagram draws a storage pool disk by disk, grouped by role.
type poolDiagram struct {
	Title, Detail string
	Groups        []poolGroup
}

func (poolDiagram) template() string { return "pool" }

type poolGroup struct {
	Role   string
	Erased bool
	Disks  []poolDisk
}

type poolDisk struct {
	Path, Name, Model, Size, Contents, Note string
	// A disk of an existing pool has a page, and shows its status instead of its contents.
	Href   string
	Status value
}

func newPoolDiagram(plan api.SetupPlan) poolDiagram {
	p := poolDiagram{Title: formatDiskSize(plan.Capacity) + " usable",
		Detail: joinNonEmpty(string(plan.Pool), plan.Layout, "compression "+plan.Compression, prefixed("hostname ", plan.Hostname), prefixed("image ", orZero(plan.Image).Name))}
	for i, v := range plan.VDevs {
		role := sentenceCase(cmp.Or(v.Type, "data, without redundancy"))
		if len(plan.VDevs) > 1 {
			role += " " + strconv.Itoa(i+1)
		}
		p.addGroup(role, true, v.Disks, plan.ServerUUID)
	}
	p.addGroup("Hot spares", true, plan.Spares, plan.ServerUUID)
	p.addGroup("Log", true, plan.Logs, plan.ServerUUID)
	p.addGroup("Read cache", true, plan.Cache, plan.ServerUUID)
	if len(plan.Unused) > 0 {
		unused := poolGroup{Role: "Untouched"}
		for _, u := range plan.Unused {
			disk := newPoolDisk(u.Disk, plan.ServerUUID)
			disk.Note = u.Reason
			unused.Disks = append(unused.Disks, disk)
		}
		p.Groups = append(p.Groups, unused)
	}
	return p
}

func (p *poolDiagram) addGroup(role string, erased bool, disks []api.Disk, serverUUID string) {
	g := poolGroup{Role: role, Erased: erased}
	for _, d := range disks {
		g.Disks = append(g.Disks, newPoolDisk(d, serverUUID))
	}
	if len(disks) > 0 {
		p.Groups = append(p.Groups, g)
	}
}

func newPoolDisk(d api.Disk, serverUUID string) poolDisk {
	return poolDisk{Path: d.Path, Name: diskName(d), Model: joinNonEmpty(cmp.Or(d.Model, d.Vendor), diskKind(d)), Size: formatDiskSize(d.Size), Contents: diskContents(d, serverUUID)}
}

// machineSetup shows the progress and log of the newest setup, or of an earlier attempt.
func machineSetup(r *request, m api.MachineDetail, p *page) error {
	attempt, _ := strconv.ParseInt(r.query("attempt"), 10, 64) // 0 selects the newest
	log, err := r.api.InstallLog(r.ctx, api.InstallQuery{ServerUUID: m.ServerUUID, Epoch: attempt})
	if isAbsent(err) {
		p.add(newCard("", empty{Title: "There is no setup log", Text: "A log starts when the machine's setup is approved. The last 16 are kept."}))
		return nil
	} else if err != nil {
		return err
	}
	status := card{Title: "Setup", Note: fmt.Sprintf("attempt %d, started %s", log.Epoch, relativeTime(log.StartedAt, r.now))}
	if log.Epoch > 1 {
		status.More = link("Previous attempt", r.changeQuery("attempt", strconv.FormatInt(log.Epoch-1, 10)))
	}
	switch log.Outcome {
	case api.InstallFailed:
		p.add(notice{Tone: danger, Title: "Setup failed", Text: sentence(log.Reason)})
	case api.InstallComplete:
		next := "The pool is built and the machine has its credential."
		if m.NodeState == api.NodeInitializing {
			next += " It joins the fleet when it has rebooted."
		}
		p.add(notice{Tone: good, Title: "Setup is complete", Text: next})
	default:
		status.Buttons = []button{machineButton(r, "cancel-setup", m.MachineView)}
	}
	var done steps
	var output strings.Builder
	for _, l := range log.Lines {
		if l.Step == "" {
			output.WriteString(l.Text + "\n")
			continue
		}
		done = append(done, step{Tone: good, Title: text(sentenceCase(cmp.Or(l.Text, l.Step))), Aside: text(l.At.UTC().Format(time.TimeOnly))})
	}
	if len(done) == 0 {
		done = steps{{Title: text("Waiting for the machine to start")}}
	}
	done[len(done)-1].Tone = map[api.InstallOutcome]tone{api.InstallRunning: busy, api.InstallComplete: good, api.InstallFailed: danger}[log.Outcome]
	status.Body = []component{meters{{text(stateLabel(log.Outcome)), progress(log.Percent, 100, done[len(done)-1].Tone, strconv.Itoa(log.Percent)+"%")}}, done}
	var side stack
	if plan := orZero(m.RegistrationRecord).DiskLayout; plan != nil && log.Epoch == m.RegistrationRecord.SetupEpoch {
		side = append(side, newCard("Approved pool", newPoolDiagram(*plan)))
	}
	if text := cmp.Or(output.String(), strings.TrimSpace(log.Stdout+"\n"+log.Stderr)); text != "" {
		side = append(side, newCard("Output", code{Text: text}))
	}
	p.add(columns{status, side})
	return nil
}
