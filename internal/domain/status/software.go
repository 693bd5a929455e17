package status

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// noSoftware stands for the report of a node that has sent none.
var noSoftware = new(api.SoftwareSummary)

func (e *entry) setSoftware(s *api.SoftwareSummary) {
	e.software = cmp.Or(s, noSoftware)
	e.Kernel, e.NeedsReboot = e.software.Kernel, e.software.NeedsReboot()
	if e.software.Property("security_updates") != "unknown" {
		e.SecurityUpdates = &e.software.SecurityUpdates
	}
}

// checkSoftware returns the status items about the nodes' package updates. Each kind of problem gets one item for
// all affected nodes, because a security advisory or an unreachable package mirror affects many nodes at once.
func (s *Snapshot) checkSoftware() (l itemList) {
	var (
		pending   []*entry // have security updates to install
		unknown   []*entry // cannot find out whether there are new updates
		unmarked  []*entry // have no package source that marks security updates
		automatic []*entry // install updates by themselves, although maintenance windows are set
		reboots   []*entry // need a reboot, and are not being rebooted
	)
	for _, e := range s.entries() {
		software := e.software
		if software == nil {
			continue
		}
		if software.SecurityUpdates > 0 {
			pending = append(pending, e)
		}
		if software.AutomaticUpdates != "" && len(s.facts.Budget.Windows) > 0 {
			automatic = append(automatic, e)
		}
		if software.NeedsReboot() && !s.facts.turns[e.NodeID].InFlight() {
			reboots = append(reboots, e)
		}
		switch {
		case !e.Connected: // a disconnected node has an item of its own
		case software.IsStale(s.AsOf()), !software.UpdatesChecked && !software.RefreshedAt.IsZero():
			unknown = append(unknown, e)
		case software.UpdatesChecked && !software.SecuritySource && software.RefreshError == "":
			unmarked = append(unmarked, e)
		}
	}

	add := func(kind api.AttentionKind, nodes []*entry, selector, message string) {
		if len(nodes) == 0 {
			return
		}
		title := api.Count(len(nodes), "node")
		if len(nodes) == 1 {
			title = "node " + argumentOr(&nodes[0].MachineView, nodes[0].Name, nodes[0].NodeID)
		}
		command := "machine software"
		if selector != "" {
			command += " -l " + selector
		}
		l.add(kind, newSubject(title, api.RefSoftware, selector), message, command)
	}
	add(api.AttentionSecurityUpdates, pending, "security_updates=yes", "security updates are pending"+describeBlocked(pending))
	if len(unknown) > 0 {
		software := unknown[0].software
		cause := cmp.Or(software.RefreshError, strings.Join(software.Unchecked, "; "),
			"the package lists are stale; check the node's clock and free space")
		add(api.AttentionUpdatesUnknown, unknown, "", "new updates are not found; on "+unknown[0].Name+": "+cause)
	}
	add(api.AttentionNoSecuritySource, unmarked, "security_updates=unknown",
		"no package source marks security updates; add the distribution's security archive")
	if len(automatic) > 0 {
		add(api.AttentionAutomaticUpdates, automatic, "", describeAutomatic(automatic))
	}
	add(api.AttentionRebootNeeded, reboots, "reboot_needed=yes", "installed updates take effect only after a reboot")
	return l
}

// describeBlocked returns a clause about the nodes on which a patch cannot install every security update, or "".
func describeBlocked(nodes []*entry) string {
	var names []string
	found := map[api.UpdateBlock]bool{}
	for _, e := range nodes {
		if len(e.software.SecurityBlocks) > 0 {
			names = append(names, e.Name)
		}
		for _, cause := range e.software.SecurityBlocks {
			found[cause] = true
		}
	}
	if len(names) == 0 {
		return ""
	}
	causes := slices.DeleteFunc(slices.Clone(api.UpdateBlocks), func(cause api.UpdateBlock) bool { return !found[cause] })
	return ", and some are blocked on " + api.ListSome(names) + ": " + display.UpdateBlocks(causes...)
}

// describeAutomatic returns the warning about nodes that install updates by themselves. It covers only the nodes
// that run the same updater as the first node.
func describeAutomatic(nodes []*entry) string {
	updater := nodes[0].software.AutomaticUpdates
	var names []string
	for _, e := range nodes {
		if e.software.AutomaticUpdates == updater {
			names = append(names, e.Name)
		}
	}
	remedy := "run systemctl disable --now apt-daily-upgrade.timer there"
	if updater != api.UnattendedUpgrades {
		remedy = "disable its timer there"
	}
	return updater + " also installs updates on " + api.ListSome(names) + ", outside the maintenance windows and without a drain; " + remedy
}

// checkImages returns an item for each outdated image that machines boot.
func (s *Snapshot) checkImages() (l itemList) {
	f := s.facts
	for _, image := range f.Images {
		updates := f.ImageUpdates[image.Digest].Updates
		if len(updates) == 0 {
			continue
		}
		var uses []string
		if valueOrZero(f.Policy.EnrollmentImage).Digest == image.Digest {
			uses = append(uses, "enrollment")
		}
		if valueOrZero(f.Policy.RescueImage).Digest == image.Digest {
			uses = append(uses, "rescue")
		}
		nodes := 0
		for _, e := range s.entries() {
			if slices.Contains(e.imageDigests[:], image.Digest) {
				nodes++
			}
		}
		if nodes > 0 {
			uses = append(uses, api.Count(nodes, "node"))
		}
		if len(uses) == 0 {
			continue
		}
		l.add(api.AttentionImageOutdated, newSubject("image "+display.ImageName(image), api.RefImage, image.Digest),
			fmt.Sprintf("has %s, and is used for %s; %s", api.Count(len(updates), "outdated package"),
				strings.Join(uses, " and "), f.imageRemedy(image)),
			"image show "+display.ImageArgument(image))
	}
	return l
}

// imageRemedy says what to do about an outdated image: change to an up-to-date image that was built with the same
// settings, or else rebuild it.
func (f *Fleet) imageRemedy(outdated api.Image) string {
	for _, image := range f.Images {
		u := f.ImageUpdates[image.Digest]
		isUpToDate := !image.Replaced && len(u.Updates) == 0 && u.Unchecked == ""
		// The build settings are equal if they print alike.
		if isUpToDate && fmt.Sprint(image.Build) == fmt.Sprint(outdated.Build) {
			return "change to its rebuilt version, " + image.Name
		}
	}
	return "rebuild it"
}

// ImageUpdates returns the outdated packages of the image with the given digest.
func (s *Snapshot) ImageUpdates(digest string) api.ImageUpdates {
	if u, found := s.facts.ImageUpdates[digest]; found {
		return u
	}
	return api.ImageUpdates{Unchecked: "it has just been added"}
}

// SoftwareCounts counts the nodes in the fleet by the state of their software. The maps' keys are "yes", "no" and
// "unknown". Stale counts the nodes whose package lists are out of date.
type SoftwareCounts struct {
	SecurityUpdates, RebootNeeded map[string]int
	Stale                         int
}

// CountSoftware returns the counts for metrics.
func (s *Snapshot) CountSoftware() SoftwareCounts {
	c := SoftwareCounts{SecurityUpdates: map[string]int{}, RebootNeeded: map[string]int{}}
	for _, e := range s.entries() {
		if software := e.software; software != nil {
			c.SecurityUpdates[software.Property("security_updates")]++
			c.RebootNeeded[software.Property("reboot_needed")]++
			if software.IsStale(s.AsOf()) {
				c.Stale++
			}
		}
	}
	return c
}
