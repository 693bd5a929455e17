package explain

import (
	"fmt"
	"slices"
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/display"
)

// network returns the NIC's admin network, or the zero value if it is unknown.
func (c *diagnosis) network() api.AdminNetwork {
	name := boot.NewMachine(&c.Record).NetworkName(boot.NewPolicy(&c.Policy))
	for _, n := range c.Policy.Networks {
		if n.Name == name {
			return n
		}
	}
	return api.AdminNetwork{}
}

// setVLANCommand returns the command that gives the NIC's network a tag, or none if tag is 0.
func (c *diagnosis) setVLANCommand(tag int) string {
	n := c.network()
	if n.Name == "" {
		return "muster boot policy show"
	}
	n.VLAN = tag
	return "muster boot policy set --network " + display.ShellQuote(display.NetworkFlag(n))
}

// firmwareVLAN returns the tag that iPXE reported in request s, if s was refused for it, and otherwise 0.
func firmwareVLAN(s *api.ExplainedStep) int {
	if s == nil || s.Reason != boot.OtherVLAN.String() {
		return 0
	}
	tag, _ := strconv.Atoi(s.Detail) // an error yields 0
	return tag
}

// adviseOtherVLAN gives the advice for firmware that boots with another tag than its network names.
func (c *diagnosis) adviseOtherVLAN() {
	tag := firmwareVLAN(c.last)
	if tag == c.network().VLAN {
		c.advise("The network now names that tag. Wait for the machine's next attempt, or restart it.", "")
		return
	}
	c.advise(fmt.Sprintf("VLAN %d reaches the booter. If the network's machines all use that tag, name it.", tag), c.setVLANCommand(tag))
	c.advise("Otherwise configure this machine's firmware and switch port like those of the others.", "")
}

// adviseImageLacksVLAN gives the advice for an image that cannot use the network's tag.
func (c *diagnosis) adviseImageLacksVLAN() {
	c.advise("Build a new image. SmartOS cannot boot on a tagged VLAN.", "muster image build")
	isInRescue := c.Record.Mode == api.RescueMode
	switch {
	case isInRescue:
		c.advise("Then make it the rescue image.", "muster boot policy set --rescue-image NAME")
	case c.Record.State == api.Enrolled && !c.Record.Erase:
		c.advise("Then assign it.", "muster boot set "+c.mac+" --image NAME")
	default:
		c.advise("Then make it the enrollment image.", "muster boot policy set --enrollment-image NAME")
	}
}

// adviseFirmwareTag names the tags with which a machine whose requests do not arrive would have to send them.
func (c *diagnosis) adviseFirmwareTag() {
	networks := c.Policy.Networks
	if own := c.network(); own.Name != "" {
		networks = []api.AdminNetwork{own}
	}
	var tagged []string
	for _, n := range networks {
		if n.VLAN != 0 {
			tagged = append(tagged, fmt.Sprintf("VLAN %d for network %s", n.VLAN, n.Name))
		}
	}
	if len(tagged) > 0 {
		c.advise("Check that the firmware's network boot is set to the tag, and that the switch port carries it: "+api.ListSome(tagged)+".", "")
	}
}

// adviseMissingTag asks whether firmware is set to a VLAN that its network does not name. symptom says what
// fails in that case.
func (c *diagnosis) adviseMissingTag(symptom string) {
	c.advise("If the firmware boots on a tagged VLAN, "+symptom+". Add vlan=TAG to the machine's network.", "muster boot policy show")
}

// adviseNeedlessTag covers a machine that boots untagged, and then tags its frames as its network says.
func (c *diagnosis) adviseNeedlessTag() {
	n := c.network()
	if n.VLAN == 0 {
		return
	}
	c.advise(fmt.Sprintf("The image tags its frames with VLAN %d. Check that the switch port carries that tag. "+
		"If the ports deliver network %s untagged, remove the tag.", n.VLAN, n.Name), c.setVLANCommand(0))
}

// adviseSilentIPXEOnVLAN gives the advice for an iPXE that UEFI firmware has downloaded on a tagged network,
// and that has made no request.
func (c *diagnosis) adviseSilentIPXEOnVLAN(tag int) {
	c.advise(fmt.Sprintf("If Secure Boot is on, the firmware has rejected iPXE, the only loader that works on VLAN %d. "+
		"Turn Secure Boot off, or make the boot network the port's untagged VLAN.", tag), "")
	c.advise("The iPXE of Debian 12 ignores the firmware's tag. Download a newer one on the booter's machine, "+
		"and start muster-booter with --ipxe and that directory.", fetchLoadersCommand)
}

// noteOldBooters warns, before any other advice, of booters that have seen the machine and ignore its network's tag.
func (c *diagnosis) noteOldBooters() {
	tag := c.network().VLAN
	if tag == 0 {
		return
	}
	for i, b := range c.Booters {
		if b.Capability >= api.VLANCapability || !c.result.Booters[i].Seen {
			continue
		}
		c.result.Summary += fmt.Sprintf(" Booter %s is too old to use VLAN %d, and boots the machine without the tag.", b.Booter, tag)
		upgrade := api.BootAdvice{Text: "Upgrade booter " + b.Booter + ", and restart the machine.", Command: "muster boot booter ls"}
		c.result.Advice = slices.Insert(c.result.Advice, 0, upgrade)
	}
}
