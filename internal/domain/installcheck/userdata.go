// Package installcheck holds the rules that decide whether a cloud image will start on a machine and
// install the agent, and afterwards whether it has done so. The rules cover the image's settings
// and drivers, the user data, and the node's report of its first boot.
package installcheck

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"mime/quotedprintable"
	"net/mail"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"muster.internal/api"
)

// UserData is what CheckUserData found in acceptable user data.
type UserData struct {
	// DropsDefaultUser is set if a list of users replaces the image's default user, who gets the SSH keys.
	DropsDefaultUser bool
	// Hostnames lists the hostnames that the user data sets, without their domains.
	Hostnames []string
}

// These limit the work that compressed or nested parts of user data can cause.
const (
	maxParts         = 256
	maxExpandedBytes = 1 << 20
)

// CheckUserData reads every part of the user data as cloud-init would. In the given requirements,
// it records the faults that it finds, and what it could not check.
// It returns a CodeInvalid problem if cloud-init would ignore some of the data, or would not install the
// agent. User data can hold secrets, so no result quotes any of it except hostnames.
func CheckUserData(all api.Requirements, data string) (UserData, error) {
	c := &userDataCheck{
		budget:      maxExpandedBytes,
		requirement: all.Get(api.RequireUserData),
		otherDisks:  all.Get(api.RequireOtherDisks),
	}
	var err error
	switch {
	case data == "":
	case len(data) > api.MaxUserData:
		err = fmt.Errorf("has %d bytes, but the limit is %d; let it download large files", len(data), api.MaxUserData)
	case !utf8.ValidString(data) || strings.ContainsRune(data, 0):
		err = errors.New("must be UTF-8 text")
	// cloud-init treats the data as a MIME message if this text appears anywhere near its start.
	case strings.Contains(strings.ToLower(data[:min(len(data), 4096)]), "mime-version:"):
		err = c.message(data)
	default:
		err = c.part("", data)
	}
	if err != nil {
		return UserData{}, api.Invalid("user_data", "%v", err)
	}
	c.DropsDefaultUser = c.replacesUsers && !c.keepsDefaultUser
	c.requirement.Checked()
	return c.UserData, nil
}

// A userDataCheck holds the state of CheckUserData across the parts of the user data.
type userDataCheck struct {
	UserData
	requirement, otherDisks         *api.Requirement
	parts                           int  // the number of parts seen so far
	budget                          int  // how many more bytes may be decoded or decompressed
	hasHandler                      bool // a custom part handler was seen, which may accept parts of any type
	replacesUsers, keepsDefaultUser bool
}

// formats maps the first characters of a part to its media type, text/SUBTYPE. The first match wins, so
// a longer prefix must come before a shorter one that it starts with.
var formats = []struct{ prefix, subtype string }{
	{"#cloud-config-archive", "cloud-config-archive"}, {"#cloud-config-jsonp", "cloud-config-jsonp"},
	{"#cloud-config", "cloud-config"}, {"#include", "x-include-url"}, {"#!", "x-shellscript"},
	{"#cloud-boothook", "cloud-boothook"}, {"#part-handler", "part-handler"}, {"## template: jinja", "jinja2"},
}

// detectType returns the media type that cloud-init infers from the start of a part, or "".
func detectType(text string) string {
	start := strings.ToLower(strings.TrimSpace(text))
	for _, f := range formats {
		if strings.HasPrefix(start, f.prefix) {
			return "text/" + f.subtype
		}
	}
	return ""
}

var gzipType = regexp.MustCompile(`^(application/(x-)?(gzip|gunzip|gzip-?compressed|gzipped|compress(ed)?))$`)

// part checks one part of the user data, such as a script or a #cloud-config. mediaType is empty if the
// part declares no type.
func (c *userDataCheck) part(mediaType, text string) error {
	if err := c.countPart(); err != nil {
		return err
	}
	if gzipType.MatchString(mediaType) {
		var err error
		if text, err = c.decompress(text); err != nil {
			return fmt.Errorf("cannot be decompressed to at most %d MiB", maxExpandedBytes>>20)
		}
		mediaType = ""
	}
	// For these general types, the start of the text decides what the part is.
	if slices.Contains([]string{"", "text/plain", "text/x-not-multipart", "text/x-shellscript"}, mediaType) {
		mediaType = cmp.Or(detectType(text), mediaType)
	}
	switch strings.TrimPrefix(mediaType, "text/") {
	case "cloud-config":
		return c.cloudConfig(text)
	case "cloud-config-archive":
		return c.archive(text)
	case "jinja2":
		return c.template(text)
	case "cloud-config-jsonp":
		if strings.Contains(text, "vendor_data") {
			return errVendorData
		}
		c.requirement.AddUnchecked("what the JSON patch in the user data does")
	case "x-include-url", "x-include-once-url":
		c.requirement.AddUnchecked("what the user data includes from a URL; " +
			"the agent is not installed if the machine cannot fetch it, or if it turns vendor_data off")
	case "part-handler":
		c.hasHandler = true
		c.requirement.AddUnchecked("what the part handler in the user data does")
	case "cloud-boothook":
	case "x-shellscript", "x-shellscript-per-boot", "x-shellscript-per-instance", "x-shellscript-per-once":
		if !strings.HasPrefix(text, "#!") && strings.HasPrefix(strings.TrimSpace(text), "#!") {
			return errors.New("cloud-init could not run the script, because line 1 does not begin with #!; remove the white space before that")
		}
	default:
		// An empty part of a multipart message is harmless, and a custom handler may know the type.
		if !c.hasHandler && (c.parts == 1 || strings.TrimSpace(text) != "") {
			return errors.New("cloud-init would ignore it; it must begin with #cloud-config, #! and an interpreter, " +
				"or MIME headers that include MIME-Version, or have a type that cloud-init knows")
		}
	}
	return nil
}

// countPart counts one more part, and returns an error if there are too many.
func (c *userDataCheck) countPart() error {
	c.parts++
	if c.parts > maxParts {
		return fmt.Errorf("has more than %d parts", maxParts)
	}
	return nil
}

func (c *userDataCheck) decompress(gzipped string) (string, error) {
	z, err := gzip.NewReader(strings.NewReader(gzipped))
	if err != nil {
		return "", err
	}
	return c.read(z)
}

// read reads r to its end, and deducts the bytes from c.budget. It fails if they exceed the budget.
func (c *userDataCheck) read(r io.Reader) (string, error) {
	b, err := io.ReadAll(io.LimitReader(r, int64(c.budget)+1))
	c.budget -= len(b)
	if c.budget < 0 {
		return "", errors.New("too large")
	}
	return string(b), err
}

var (
	errMIME          = errors.New("is not a valid MIME message; build it with cloud-init devel make-mime")
	errNoMIMEHeaders = errors.New(`cloud-init would take it for a MIME message, because it contains "MIME-Version:", ` +
		"but it does not begin with MIME headers; encode that text, " +
		"or build a message with cloud-init devel make-mime")
)

// message checks user data that cloud-init will treat as a MIME message.
func (c *userDataCheck) message(data string) error {
	m, err := mail.ReadMessage(strings.NewReader(data))
	if err != nil {
		return errNoMIMEHeaders
	}
	if m.Header.Get("MIME-Version") == "" && m.Header.Get("Content-Type") == "" {
		return errNoMIMEHeaders
	}
	return c.entity(m.Header, m.Body)
}

// entity checks a MIME message or one of its parts.
func (c *userDataCheck) entity(header mail.Header, body io.Reader) error {
	mediaType, parameters, err := mime.ParseMediaType(cmp.Or(header.Get("Content-Type"), "text/plain"))
	if err != nil && !errors.Is(err, mime.ErrInvalidMediaParameter) {
		return errMIME
	}
	switch strings.ToLower(header.Get("Content-Transfer-Encoding")) {
	case "base64":
		body = base64.NewDecoder(base64.StdEncoding, body)
	case "quoted-printable":
		body = quotedprintable.NewReader(body)
	}
	// Tolerate an unexpected EOF: cloud-init accepts a message without its closing boundary, and many
	// published examples lack that boundary.
	text, err := c.read(body)
	if err != nil && !errors.Is(err, io.ErrUnexpectedEOF) {
		return errMIME
	}
	if !strings.HasPrefix(mediaType, "multipart/") {
		return c.part(mediaType, text)
	}

	if err := c.countPart(); err != nil {
		return err
	}
	parts := multipart.NewReader(strings.NewReader(text), parameters["boundary"])
	for n := 1; ; n++ {
		p, err := parts.NextRawPart()
		switch {
		case n > 1 && (errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)):
			return nil
		case err != nil:
			return errMIME
		}
		if err := c.entity(mail.Header(p.Header), p); err != nil {
			return fmt.Errorf("part %d: %w", n, err)
		}
	}
}

// archive checks a #cloud-config-archive, which is a YAML list of parts.
func (c *userDataCheck) archive(text string) error {
	list, err := parseYAML(text)
	if err != nil {
		return err
	}
	if list.Kind != yaml.SequenceNode {
		return errors.New("a #cloud-config-archive must be a YAML list")
	}
	for n, item := range list.Content {
		content, mediaType := resolve(item), ""
		if fields := mapping(content); content.Kind == yaml.MappingNode {
			content, mediaType = fields.get("content"), fields.get("type").Value
		}
		text := content.Value
		if content.Tag == "!!binary" {
			// Ignore a decoding error. The bytes that could be decoded are checked as a part below.
			decoded, _ := base64.StdEncoding.DecodeString(text)
			text = string(bytes.ToValidUTF8(decoded, nil))
		}
		c.budget -= len(text)
		if c.budget < 0 {
			return fmt.Errorf("expands to more than %d MiB", maxExpandedBytes>>20)
		}
		if err := c.part(cmp.Or(mediaType, detectType(text), "text/cloud-config"), text); err != nil {
			return fmt.Errorf("item %d: %w", n+1, err)
		}
	}
	return nil
}

var errVendorData = errors.New("must not turn vendor_data or its boot hooks off, because muster installs its agent " +
	"through them; remove that key")

// cloudConfig checks a #cloud-config part, and records the users and hostnames that it sets.
func (c *userDataCheck) cloudConfig(text string) error {
	document, err := parseYAML(text)
	if err != nil {
		return err
	}
	if document.Kind != yaml.MappingNode && document.Tag != "!!null" {
		return errors.New("a #cloud-config must be a YAML mapping; check it with cloud-init schema --config-file")
	}

	// Reject the keys that cloud-init ignores or fails on, and those that disable muster's agent.
	config := mapping(document)
	switch {
	case disablesVendorData(config["vendor_data"]):
		return errVendorData
	case config["network"] != nil:
		return errors.New(`cloud-init ignores "network" in user data; pass it with --network`)
	case config["autoinstall"] != nil:
		return errors.New(`"autoinstall" is for Ubuntu's installer, and a cloud image ignores it; ` +
			"move the settings of its user-data key to the top level")
	}
	for _, key := range []string{"bootcmd", "runcmd"} {
		if err := checkCommands(key, config.get(key)); err != nil {
			return err
		}
		if config.get(key).Tag == "!!null" {
			c.requirement.AddFault("the user data has an empty " + key + ", on which cloud-init fails; remove that key")
		}
	}
	if len(config.get("disk_setup").Content)+len(config.get("fs_setup").Content) > 0 {
		c.otherDisks.AddUnchecked("the user data has disk_setup or fs_setup, which can overwrite disks that this plan leaves untouched; " +
			"name them by /dev/disk/by-id, because other paths can change with the kernel")
	}

	// Record whether the image's default user survives, and which hostnames are set.
	if users := config.get("users"); users.Kind == yaml.SequenceNode || isFixedText(users) {
		c.replacesUsers = true
		// Limit the work to the first maxParts users, because each could be a YAML alias of a huge mapping.
		first := users.Content[:min(len(users.Content), maxParts)]
		c.keepsDefaultUser = c.keepsDefaultUser || namesDefaultUser(users) || slices.ContainsFunc(first, namesDefaultUser)
	}
	c.keepsDefaultUser = c.keepsDefaultUser || config["user"] != nil
	for _, key := range []string{"hostname", "fqdn"} {
		name, _, _ := strings.Cut(strings.ToLower(config.get(key).Value), ".")
		if api.ValidHostname(name) && !strings.Contains(name, placeholder) && !slices.Contains(c.Hostnames, name) {
			c.Hostnames = append(c.Hostnames, name)
		}
	}

	// The agent is installed before cloud-init mounts file systems, so a mount could hide it.
	for _, mount := range config.get("mounts").Content {
		fields := resolve(mount).Content // as in a line of fstab
		if len(fields) < 2 {
			continue
		}
		mountPoint := fields[1].Value
		i := slices.IndexFunc(agentPaths, func(p string) bool { return contains(mountPoint, p) })
		if i >= 0 && mountPoint != "/" {
			c.requirement.AddFault("a mount in the user data covers " + agentPaths[i] +
				", where the agent is installed before that; " +
				"copy its files to the new file system, or the node will not connect")
		}
	}
	return nil
}

// namesDefaultUser reports whether n names the user "default". n is either a mapping that describes one
// user, or a string of comma-separated user names.
func namesDefaultUser(n *yaml.Node) bool {
	names := cmp.Or(resolve(n).Value, mapping(n).get("name").Value)
	return strings.Contains(","+names+",", ",default,")
}

// isFixedText reports whether n is a string that does not depend on a Jinja expression.
func isFixedText(n *yaml.Node) bool {
	return n.Tag == "!!str" && !strings.Contains(n.Value, placeholder)
}

// checkCommands refuses a list of commands that is valid YAML, but of which cloud-init would run none.
func checkCommands(key string, list *yaml.Node) error {
	if isFixedText(list) || list.Kind == yaml.MappingNode {
		return fmt.Errorf(`line %d: %s must be a list; begin each command with "- " on a line of its own`, list.Line, key)
	}
	for _, item := range list.Content {
		if command := resolve(item); command.Kind == yaml.MappingNode || command.Tag == "!!bool" {
			return fmt.Errorf(`line %d: YAML does not read this command as text, as when it contains ": ", `+
				"so cloud-init would run nothing of %s; put the whole command in quotes", item.Line, key)
		}
	}
	return nil
}

// template checks the syntax of a Jinja template. It also checks the template's output, as far as that
// does not depend on variables.
func (c *userDataCheck) template(text string) error {
	header, body, _ := strings.Cut(text, "\n")
	if detectType(header) != "text/jinja2" {
		return errors.New(`a Jinja template must begin with the line "## template: jinja"`)
	}
	// The outline approximates the template's output. It has a placeholder for each Jinja expression.
	outline, isDynamic, err := outlineTemplate(body)
	if err != nil {
		return err
	}
	switch detectType(outline) {
	case "text/cloud-config":
		outline = "\n" + outline // stands in for the header line, so that errors have the right line numbers
		_, invalid := parseYAML(outline)
		fault, isInvalid := errors.AsType[*yamlError](invalid)
		switch {
		case !isInvalid || !isDynamic || isFixedLine(text, fault.line):
			err = c.cloudConfig(outline)
		case strings.Contains(outline, "vendor_data"):
			err = errVendorData
		default:
			// The outline contains all branches of the template at once, so it can be invalid YAML although
			// every rendered result is valid.
			c.requirement.AddUnchecked(fmt.Sprintf("whether the Jinja template produces valid YAML near line %d: %s",
				fault.line, fault.reason))
		}
	case "text/x-shellscript", "text/cloud-boothook":
	default:
		if !strings.HasPrefix(strings.TrimSpace(outline), placeholder) {
			return errors.New("cloud-init would ignore it; " +
				"a Jinja template must produce a #cloud-config, a script or a boot hook")
		}
	}
	if isDynamic {
		c.requirement.AddUnchecked("the expressions of the Jinja template in the user data; " +
			"the node reports if cloud-init cannot render it")
	}
	return err
}
