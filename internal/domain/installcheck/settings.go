package installcheck

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api"
)

// A File is a text file of an image.
type File struct{ Path, Text string }

// Settings are the files that decide whether an image's cloud-init installs the agent.
type Settings struct {
	// Configs are cloud.cfg and the files of cloud.cfg.d. A later one takes precedence.
	Configs []File
	// Identify is ds-identify.cfg, which is read before those.
	Identify File
	// BootEntries are the files that hold kernel arguments.
	BootEntries []File
	Mounts      []Mount
}

// A Mount is a line of fstab.
type Mount struct {
	Source, Path string
	Options      []string
}

// ParseFstab returns the mounts of an fstab.
func ParseFstab(text string) (all []Mount) {
	for line := range strings.Lines(text) {
		if f := strings.Fields(line); len(f) >= 4 && f[0][0] != '#' && f[1][0] == '/' {
			all = append(all, Mount{Source: f[0], Path: path.Clean(f[1]), Options: strings.Split(f[3], ",")})
		}
	}
	return all
}

var (
	// agentPaths are where the seed's hook puts the agent and its state.
	agentPaths = []string{"/usr/local/bin", "/var/lib/muster-host"}
	// programPaths are where the hook and the agent are run from.
	programPaths = []string{"/var/lib/cloud/instances", "/usr/local/bin"}
)

// contains reports whether name is in a directory, or is that directory.
func contains(directory, name string) bool {
	return directory != "" && strings.HasPrefix(name+"/", strings.TrimSuffix(directory, "/")+"/")
}

// kernelLine matches the start of a boot loader's line with kernel arguments.
const kernelLine = `(?m)^\s*(?:linux\w*|options|set kernelopts=)[^#\n]*`

var (
	identifySetting = regexp.MustCompile(`(?m)^(policy|datasource): *["']?(\w+)`)
	kernelArgument  = regexp.MustCompile(kernelLine + `[\s"'](cloud-init=disabled|(?:ci\.)?ds=\w+)`)
	// A seed from elsewhere replaces the user data and the vendor data of muster's.
	seedArgument = regexp.MustCompile(kernelLine + `ds=nocloud\S*;(?:s|seedfrom)=`)
	// deviceName matches the names that the kernel gives to disks in the order in which it finds them.
	deviceName = regexp.MustCompile(`^/dev/(?:(?:[shv]|xv)d[a-z]+|nvme\d+n\d+p?)\d*$`)
)

// Describe adds what the settings imply to the description of their image.
func (s Settings) Describe(system *api.ImageSystem) {
	obstacle := func(format string, args ...any) {
		system.Obstacles = append(system.Obstacles, fmt.Sprintf(format, args...))
	}
	last := map[string]setting{}
	for _, f := range s.Configs {
		document, err := parseYAML(f.Text)
		if err != nil {
			system.Unchecked = append(system.Unchecked, "cloud-init's settings in "+f.Path+", which is not valid YAML")
			continue
		}
		config := mapping(document)
		vendorData := mapping(config["vendor_data"])
		for name, value := range map[string]*yaml.Node{
			"datasource_list": config["datasource_list"], "vendor_data": config["vendor_data"],
			"enabled": vendorData["enabled"], "disabled_handlers": vendorData["disabled_handlers"],
			"fs_label": mapping(mapping(config["datasource"])["NoCloud"])["fs_label"],
			"seedfrom": mapping(mapping(config["datasource"])["NoCloud"])["seedfrom"],
			"network":  mapping(config["network"])["config"],
		} {
			if value != nil {
				last[name] = setting{f.Path, value}
			}
		}
	}
	if v := last["datasource_list"]; v.Node != nil &&
		!slices.ContainsFunc(v.Content, func(n *yaml.Node) bool { return n.Value == "NoCloud" }) {
		obstacle("datasource_list in %s lacks NoCloud, so cloud-init would not read muster's seed; add NoCloud to it",
			v.file)
	}
	if v := last["fs_label"]; v.Node != nil && !strings.EqualFold(v.Value, "cidata") {
		obstacle("fs_label in %s is not cidata, so cloud-init would not find muster's seed; remove that key", v.file)
	}
	if v := last["seedfrom"]; v.Node != nil && v.Value != "" && v.Tag != "!!null" {
		obstacle("seedfrom in %s replaces muster's seed; remove that key", v.file)
	}
	for _, name := range []string{"vendor_data", "enabled", "disabled_handlers"} {
		if v := last[name]; v.Node != nil && vendorDataSwitches[name](v.Node) {
			obstacle("%s turns vendor_data or its boot hooks off, through which muster installs its agent; "+
				"remove that key", v.file)
			break
		}
	}
	if v := last["network"]; v.Node != nil && v.Value == "disabled" {
		system.NetworkDisabledBy = v.file
	}
	for _, m := range identifySetting.FindAllStringSubmatch(s.Identify.Text, 2) {
		if m[1] == "policy" && m[2] == "disabled" || m[1] == "datasource" && m[2] != "NoCloud" {
			obstacle("%q in %s keeps cloud-init from reading muster's seed; remove that line", m[1], s.Identify.Path)
		}
	}
	for _, f := range s.BootEntries {
		if m := kernelArgument.FindStringSubmatch(f.Text); m != nil &&
			!strings.HasSuffix(strings.ToLower(m[1]), "ds=nocloud") {
			obstacle("the kernel argument %.40s in %s keeps cloud-init from reading muster's seed; remove it", m[1],
				f.Path)
			break
		}
		if seedArgument.MatchString(f.Text) {
			obstacle("the kernel argument ds=nocloud in %s names a seed that replaces muster's; remove it", f.Path)
			break
		}
	}
	for _, m := range s.Mounts {
		if deviceName.MatchString(m.Source) && !slices.Contains(m.Options, "nofail") &&
			!slices.Contains(m.Options, "noauto") {
			system.Unchecked = append(system.Unchecked, fmt.Sprintf(
				"whether %s, which the image mounts at %s, will be on the system disk; use a UUID in /etc/fstab",
				m.Source, m.Path))
		}
	}
	for _, p := range programPaths {
		if m := mountOf(s.Mounts, p); isNoExec(m) {
			obstacle("/etc/fstab mounts %s with noexec, so the agent's installation could not run programs in %s; "+
				"remove that option", m.Path, p)
		}
	}
}

// A setting is a value, and the file that sets it.
type setting struct {
	file string
	*yaml.Node
}

// mountOf returns the mount that holds a file.
func mountOf(mounts []Mount, name string) (found Mount) {
	for _, m := range mounts {
		if contains(m.Path, name) && len(m.Path) >= len(found.Path) && !slices.Contains(m.Options, "noauto") {
			found = m
		}
	}
	return found
}

func isNoExec(m Mount) (is bool) {
	for _, option := range m.Options {
		is = slices.Contains([]string{"noexec", "user", "users"}, option) || is && option != "exec"
	}
	return is
}

// vendorDataSwitches reports, for vendor_data and its keys, whether a value keeps the seed's hook from running.
var vendorDataSwitches = map[string]func(*yaml.Node) bool{
	"vendor_data": func(n *yaml.Node) bool { return n.Kind != yaml.MappingNode },
	"enabled": func(n *yaml.Node) bool {
		return !slices.Contains([]string{"true", "1", "on", "yes"}, strings.ToLower(n.Value))
	},
	"disabled_handlers": func(n *yaml.Node) bool {
		return slices.ContainsFunc(append([]*yaml.Node{n}, n.Content...), func(item *yaml.Node) bool {
			return strings.Contains(resolve(item).Value, "boothook")
		})
	},
}

// disablesVendorData judges the value of the key vendor_data, which may be nil.
func disablesVendorData(value *yaml.Node) bool {
	values := mapping(value)
	values["vendor_data"] = value
	for name, disables := range vendorDataSwitches {
		if values[name] != nil && disables(values[name]) {
			return true
		}
	}
	return false
}

func resolve(n *yaml.Node) *yaml.Node {
	if n != nil && n.Alias != nil {
		return n.Alias
	}
	return n
}

// keys holds the values of a YAML mapping.
type keys map[string]*yaml.Node

// get returns an empty node for a missing key.
func (k keys) get(name string) *yaml.Node {
	if k[name] == nil {
		return new(yaml.Node)
	}
	return k[name]
}

// mapping returns the keys of n, or none if it is nil or no mapping. Unlike the library, and like
// cloud-init, it accepts a repeated key.
func mapping(n *yaml.Node) keys {
	all, seen := keys{}, map[*yaml.Node]bool{}
	var add func(n *yaml.Node)
	add = func(n *yaml.Node) { // the first value that it meets wins
		if n = resolve(n); n == nil || n.Kind != yaml.MappingNode || seen[n] {
			return
		}
		seen[n] = true
		var merged []*yaml.Node
		for i := len(n.Content) - 2; i >= 0; i -= 2 {
			switch key, value := resolve(n.Content[i]), resolve(n.Content[i+1]); {
			case key.Tag == "!!merge" && value.Kind == yaml.SequenceNode:
				merged = append(merged, value.Content...)
			case key.Tag == "!!merge":
				merged = append(merged, value)
			case all[key.Value] == nil:
				all[key.Value] = value
			}
		}
		for _, m := range merged {
			add(m)
		}
	}
	add(n)
	return all
}
