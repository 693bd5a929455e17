package installcheck

import (
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
)

// These are arguments of virt-customize, from libguestfs, which changes an image in place.
const (
	installMdadm          = "--install mdadm"
	addRaid1              = "--append-line /etc/initramfs-tools/modules:raid1"
	allowEveryArray       = `--run-command "sed -i -e /^AUTO/d -e /^DEVICE/d \$(find /etc -name mdadm.conf)"`
	configureDracut       = `--write '/etc/dracut.conf.d/mirror.conf:add_dracutmodules+=" mdraid "; kernel_cmdline+=" rd.auto=1 "'`
	rebuildInitramfsTools = "--run-command 'update-initramfs -u -k all'"
	rebuildDracut         = "--run-command 'dracut --force --no-hostonly --regenerate-all'"
	alwaysUseInitramfs    = `--run-command "sed -i /^GRUB_FORCE_PARTUUID/d \$(find /etc/default/grub* -type f) && update-grub"`
	alwaysUseUUID         = `--run-command "sed -i /^GRUB_DISABLE_LINUX_UUID/d \$(find /etc/default/grub* -type f) && update-grub"`
	// The arguments may be in the boot entries, in their sources, or in dracut's settings. grubenv must keep its size.
	removeMDArguments = `--run-command "grep -rIlsE --exclude=grubenv 'rd[.](auto|md)' /etc /boot | ` +
		`xargs -r sed -i -E 's/rd[.](auto|md|md[.]uuid)=[[:alnum:]:-]*//g'"`
	// virt-customize gives the image a machine ID, which all machines would then share.
	forgetMachineID = "--truncate /etc/machine-id"
)

// CheckMirror returns the state of api.RequireMirror for a cloud image. name is the image's name, for
// messages. It returns a CodeInvalid problem, with the command that repairs the image, unless the image is
// known to have what assembles a mirror. Any other image would boot from one disk of the mirror, without a warning.
func CheckMirror(name string, v api.ImageVariant) (api.Requirement, error) {
	r := api.Requirement{Name: api.RequireMirror}
	if v.System == nil || v.System.Kernel == nil || v.System.Kernel.Early == "" {
		return r, api.Invalid("image", "muster could not read the initramfs of %s, which must assemble the mirror; "+
			"muster image show %[1]s says why; use another image, or one disk", name)
	}
	k := kernel{*v.System.Kernel}
	if !k.hasEarly(api.EarlyInitramfsTools) && !k.hasEarly(api.EarlyDracut) && !k.hasEarly(api.EarlyOtherGenerator) {
		return r, api.Invalid("image", "%s was imported by a version of muster that did not check whether it can boot from a mirror; "+
			"import it again with muster image add", name)
	}
	if !listed(k.Modules, "raid1") {
		return r, api.Invalid("image", "%s cannot boot from a mirror: its kernel %s lacks the driver raid1; "+
			"add a full kernel, on Ubuntu with virt-customize -a FILE --install linux-generic,mdadm, and import it again", name, k.Release)
	}
	if k.hasEarly(api.EarlyDiskName) {
		return r, api.Invalid("image", "%s cannot boot from a mirror: its /etc/fstab or its kernel argument root= has a name such as /dev/sda1, "+
			"which is one disk and not the mirror; put UUIDs in /etc/fstab, repair root= with this command, and import the image again: "+
			"virt-customize -a FILE %s %s", name, alwaysUseUUID, forgetMachineID)
	}
	faults := k.mirrorFaults()
	if len(faults) > 0 {
		return r, api.Invalid("image", "%s cannot boot from a mirror: %s; %s", name, strings.Join(faults, ", and "), k.mirrorRemedy())
	}
	if k.hasEarly(api.EarlyOtherGenerator) {
		r.State = api.RequirementUnchecked
		r.AddUnchecked("whether the image's initramfs uses its mdadm, because neither initramfs-tools nor dracut made it; " +
			"the node gets no work unless its root is on the mirror")
	}
	r.Checked()
	return r, nil
}

func (k kernel) hasEarly(word string) bool { return listed(k.Early, word) }

// mirrorFaults returns the reasons why the image would not assemble a mirror before it mounts its root.
func (k kernel) mirrorFaults() (faults []string) {
	switch {
	case !k.hasEarly(api.EarlyMdadm):
		faults = append(faults, "its initramfs lacks mdadm")
	case !k.hasEarly("raid1"):
		faults = append(faults, "its initramfs lacks the driver raid1")
	}
	if k.hasEarly(api.EarlyAutoOff) {
		faults = append(faults, "the AUTO or DEVICE line of its mdadm.conf forbids assembling a new array")
	}
	switch {
	case k.hasEarly(api.EarlyRDMDOff):
		faults = append(faults, "rd.md=0, rd.auto=0 or rd.md.uuid in its kernel arguments keeps dracut from assembling a new array")
	case k.hasEarly(api.EarlyDracut) && !k.hasEarly(api.EarlyRDAuto):
		faults = append(faults, "dracut assembles no new array without rd.auto=1")
	}
	if k.hasEarly(api.EarlyInitrdless) {
		faults = append(faults, "GRUB_FORCE_PARTUUID makes it boot without its initramfs")
	}
	return faults
}

// mirrorRemedy returns the advice that removes all mirrorFaults.
func (k kernel) mirrorRemedy() string {
	if k.hasEarly(api.EarlyOtherGenerator) {
		return "install mdadm in the image, add it and raid1 to the initramfs, and import the image again"
	}
	command := []string{"virt-customize -a FILE"}
	if !k.hasEarly(api.EarlyMdadm) {
		command = append(command, installMdadm)
	}
	if k.hasEarly(api.EarlyAutoOff) {
		command = append(command, allowEveryArray)
	}
	if k.hasEarly(api.EarlyRDMDOff) {
		command = append(command, removeMDArguments)
	}
	switch {
	case k.hasEarly(api.EarlyDracut):
		command = append(command, configureDracut, rebuildDracut)
	case k.hasEarly(api.EarlyMdadm) && !k.hasEarly("raid1"):
		command = append(command, addRaid1, rebuildInitramfsTools)
	default:
		command = append(command, rebuildInitramfsTools)
	}
	if k.hasEarly(api.EarlyInitrdless) {
		command = append(command, alwaysUseInitramfs)
	}
	command = append(command, forgetMachineID)
	return "repair the image's file with this command, and import it again: " + strings.Join(command, " ")
}

// An Initramfs collects what decides whether an image assembles a mirror. The zero value is empty.
type Initramfs struct {
	generator         string // api.EarlyInitramfsTools, api.EarlyDracut or ""
	hasMdadm, autoOff bool
	arguments         string // the kernel arguments that dracut keeps in the initramfs
}

var (
	mdadmProgram  = regexp.MustCompile(`^(usr/)?s?bin/mdadm$`)
	mdadmConfig   = regexp.MustCompile(`^etc/(mdadm/)?mdadm\.conf$`)
	dracutCmdline = regexp.MustCompile(`^etc/cmdline(\.d/[^/]+\.conf)?$`)
	// initrdlessBoot matches what Ubuntu's /etc/grub.d/10_linux writes if GRUB_FORCE_PARTUUID is set.
	initrdlessBoot = regexp.MustCompile(`(?m)^\s*set partuuid=["']?\w`)
	rootArgument   = regexp.MustCompile(kernelLine + `[\s"']root=([^\s"']+)`)
)

// Add notes a file of the initramfs. It calls text, which returns the file's content, only for a few small files.
func (i *Initramfs) Add(name string, text func() string) {
	name = strings.TrimPrefix(name, "./")
	switch {
	case name == "conf/initramfs.conf":
		i.generator = api.EarlyInitramfsTools
	case strings.HasSuffix(name, "lib/dracut-lib.sh"), strings.HasSuffix(name, "lib/dracut"):
		i.generator = api.EarlyDracut
	case mdadmProgram.MatchString(name):
		i.hasMdadm = true
	case mdadmConfig.MatchString(name):
		i.autoOff = i.autoOff || hidesNewArray(text())
	case dracutCmdline.MatchString(name):
		i.arguments += text() + "\n"
	}
}

// Words returns the description of the initramfs for api.ImageKernel.Early. s has the image's kernel
// arguments and mounts.
func (i *Initramfs) Words(s Settings) []string {
	words := []string{api.EarlyOtherGenerator}
	if i.generator != "" {
		words[0] = i.generator
	}
	if i.hasMdadm {
		words = append(words, api.EarlyMdadm)
	}
	if i.autoOff {
		words = append(words, api.EarlyAutoOff)
	}
	arguments := i.arguments
	for _, f := range s.BootEntries {
		arguments += f.Text + "\n"
	}
	if i.generator == api.EarlyDracut {
		words = append(words, dracutWords(arguments)...)
	}
	if bootsByDiskName(arguments, s.Mounts) {
		words = append(words, api.EarlyDiskName)
	}
	if initrdlessBoot.MatchString(arguments) {
		words = append(words, api.EarlyInitrdless)
	}
	return words
}

// bootsByDiskName reports whether the kernel arguments or the mounts name a system partition by its disk.
// mdadm removes the partitions of a mirror's members, so the boot would wait for that name in vain.
func bootsByDiskName(arguments string, mounts []Mount) bool {
	for _, match := range rootArgument.FindAllStringSubmatch(arguments, -1) {
		if deviceName.MatchString(match[1]) {
			return true
		}
	}
	return slices.ContainsFunc(mounts, func(m Mount) bool {
		return (m.Path == "/" || contains("/boot", m.Path)) && deviceName.MatchString(m.Source)
	})
}

// hidesNewArray reports whether the text of an mdadm.conf may keep mdadm from assembling an unlisted
// array with metadata 1.0 on whole disks; see mdadm.conf(5).
func hidesNewArray(config string) bool {
	var auto, devices []string
	for line := range strings.Lines(config) {
		line, _, _ = strings.Cut(line, "#")
		words := strings.Fields(strings.ToLower(line))
		if len(words) == 0 {
			continue
		}
		switch words[0] {
		case "auto":
			auto = append(auto, words[1:]...)
		case "device":
			devices = append(devices, words[1:]...)
		}
	}
	// The word partitions stands for all block devices. A list of patterns was written for another machine.
	if len(devices) > 0 && !slices.Contains(devices, "partitions") {
		return true
	}
	// The first word that applies decides. With homehost, mdadm 4.2 assembles an array whose host is "any".
	for _, word := range auto {
		switch {
		case word == "yes", word == "homehost", word == "+all", strings.HasPrefix(word, "+1"):
			return false
		case word == "no", word == "-all", strings.HasPrefix(word, "-1"):
			return true
		}
	}
	return false
}

// dracutWords returns api.EarlyRDAuto if kernel arguments make dracut assemble an array that they do not name,
// api.EarlyRDMDOff if they forbid that, and otherwise nothing. A later argument overrides an earlier
// one; see dracut.cmdline(7).
func dracutWords(arguments string) []string {
	values := map[string]string{}
	for line := range strings.Lines(arguments) {
		line, _, _ = strings.Cut(line, "#")
		for word := range strings.FieldsSeq(line) {
			name, value, _ := strings.Cut(strings.Trim(word, `"'`), "=")
			values[name] = value
		}
	}
	isOff := func(name string) bool { return slices.Contains([]string{"0", "no", "off"}, values[name]) }
	if isOff("rd.md") || isOff("rd.auto") || values["rd.md.uuid"] != "" {
		return []string{api.EarlyRDMDOff}
	}
	if _, isSet := values["rd.auto"]; isSet {
		return []string{api.EarlyRDAuto}
	}
	return nil
}
