package installcheck

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"
)

// cloud-init reads YAML with PyYAML's safe loader. The Go library has nearly the same grammar, so this file
// rewrites the few places in which they differ, and then applies the loader's rules for values.

// A yamlError is a reason why PyYAML rejects a document. It never quotes the document, because cloud-init's
// user data can hold secrets.
type yamlError struct {
	line   int
	reason string
}

func (e *yamlError) Error() string {
	return fmt.Sprintf("line %d is not valid YAML, so cloud-init would ignore the whole document: %s", e.line, e.reason)
}

// These markers are inserted into a document to make the Go library parse it as PyYAML would. They are
// Unicode private-use characters, which the library treats as ordinary text.
const (
	// tabMark replaces each tab. PyYAML never treats a tab as white space, and allows tabs only in comments,
	// quotes and block scalars.
	tabMark = "\U0010FFF0"
	// fillMark is inserted into escapes and block scalar headers that only PyYAML rejects, to make the Go
	// library reject them too. Anywhere else it is ordinary text, and is removed after parsing.
	fillMark = "\U0010FFF1"
)

// grammarDifferences lists the rewrites after which the Go library accepts the same syntax as PyYAML.
var grammarDifferences = []struct {
	pattern     *regexp.Regexp
	replacement string
}{
	// Only PyYAML accepts these, so rewrite them to something that the Go library accepts: an escaped tab or
	// slash, an escaped surrogate, any YAML 1.x directive, and a byte order mark after the start.
	{regexp.MustCompile(`\\\t`), `\t` + tabMark},
	{regexp.MustCompile(`\\/`), `\x2f`},
	{regexp.MustCompile(`\\(u|U0000)[dD][89a-fA-F]`), `\${1}e0`},
	{regexp.MustCompile(`(?m)^%YAML +1\.\d+`), "%YAML 1.1"},
	{regexp.MustCompile(`(?s)(.)\x{FEFF}`), "$1" + fillMark},
	// Only the Go library accepts these, so mark them to be rejected: a tab as white space, an escaped
	// single quote, and a comment directly after a block scalar's header.
	{regexp.MustCompile(`\t`), tabMark},
	{regexp.MustCompile(`\\'`), `\` + fillMark + `'`},
	{regexp.MustCompile(`([|>][-+\d]{0,2})#`), "$1" + fillMark + "#"},
}

var removeMarks = strings.NewReplacer(tabMark, "\t", fillMark, "")

// parseYAML returns the root of a document if PyYAML accepts it, and otherwise a *yamlError.
func parseYAML(text string) (*yaml.Node, error) {
	for _, d := range grammarDifferences {
		text = d.pattern.ReplaceAllString(text, d.replacement)
	}
	root, err := decodeYAML(text)
	if err != nil && classifyLibraryError(err).lacksComma {
		// Between brackets, PyYAML needs no space between a key's colon and another bracket. The Go library
		// does, so try again with the spaces.
		if spaced, retryErr := decodeYAML(strings.NewReplacer(":[", ": [", ":{", ": {").Replace(text)); retryErr == nil {
			root, err = spaced, nil
		}
	}
	if err != nil {
		return nil, locateSyntaxError(text, err)
	}
	if fault := checkValues(root, text); fault != nil {
		return nil, fault
	}
	return root, nil
}

// decodeYAML parses text with the Go library, and returns the root node of its only document.
func decodeYAML(text string) (*yaml.Node, error) {
	var document, second yaml.Node
	decoder := yaml.NewDecoder(strings.NewReader(text))
	err := decoder.Decode(&document)
	if err == io.EOF {
		return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!null"}, nil
	}
	if err != nil {
		return nil, err
	}
	switch err := decoder.Decode(&second); err {
	case io.EOF:
		return document.Content[0], nil
	case nil:
		return nil, &yamlError{second.Line, "it has several YAML documents; remove the --- between them"}
	default:
		return nil, err
	}
}

// libraryMessage matches an error of the Go library, and captures the reason. The capture omits the name
// of an unknown anchor, because that is text from the user data, which may be secret.
var libraryMessage = regexp.MustCompile(`^yaml: (?:line \d+: )?(unknown anchor|.*)`)

// A libraryError is the meaning of an error of the Go library.
type libraryError struct {
	reason     string // empty if the error does not have the library's form
	lacksComma bool   // the library expected a comma between brackets
}

func classifyLibraryError(err error) libraryError {
	e := libraryError{lacksComma: strings.Contains(err.Error(), "did not find expected ','")}
	if m := libraryMessage.FindStringSubmatch(err.Error()); m != nil {
		e.reason = m[1]
	}
	return e
}

// locateSyntaxError turns the error with which the Go library rejected text into a *yamlError with an
// exact line. The library often names the line of the enclosing block, or none. So this function
// searches for the fewest leading lines of the text that fail with the same error.
func locateSyntaxError(text string, cause error) error {
	reason := classifyLibraryError(cause).reason
	if reason == "" {
		return cause
	}
	lines := strings.SplitAfter(text, "\n")
	before := sort.Search(len(lines)-1, func(i int) bool {
		_, err := decodeYAML(strings.Join(lines[:i+1], ""))
		return err != nil && err.Error() == cause.Error()
	})
	// The lines before the failing line may hold the real mistake, such as a tab after a colon.
	if root, err := decodeYAML(strings.Join(lines[:before], "")); err == nil {
		if fault := checkValues(root, text); fault != nil {
			return fault
		}
	}
	if strings.Contains(lines[before], tabMark) {
		return &yamlError{before + 1, reason + "; a tab is allowed only between quotes"}
	}
	return &yamlError{before + 1, reason}
}

// checkValues returns an error for the first node under root that PyYAML would reject, or nil. root was
// parsed from text.
func checkValues(root *yaml.Node, text string) *yamlError {
	c := valueCheck{lines: strings.Split(text, "\n"), anchors: map[string]bool{}}
	return c.checkNode(root, false)
}

type valueCheck struct {
	lines   []string
	anchors map[string]bool // the anchors that the document has defined so far
}

// isPlain reports whether n is a scalar without quotes or a block style. It may have a tag.
func isPlain(n *yaml.Node) bool { return n.Kind == yaml.ScalarNode && n.Style&^yaml.TaggedStyle == 0 }

// checkNode returns the first error in n or its descendants, and removes the markers from their values.
// isKey says whether n is a key of a mapping.
func (c valueCheck) checkNode(n *yaml.Node, isKey bool) *yamlError {
	if c.anchors[n.Anchor] {
		return &yamlError{n.Line, "it defines an anchor for the second time; rename one"}
	}
	if n.Anchor != "" {
		c.anchors[n.Anchor] = true
	}
	if isPlain(n) && strings.Contains(n.Value, tabMark) {
		rest := c.lines[min(n.Line-1, len(c.lines)):] // the scalar can have several lines
		offset := slices.IndexFunc(rest, func(line string) bool { return strings.Contains(line, tabMark) })
		return &yamlError{n.Line + max(offset, 0), "it has a tab outside quotes; use spaces"}
	}
	if reason := valueFault(n, isKey); reason != "" {
		return &yamlError{n.Line, reason}
	}
	n.Value = removeMarks.Replace(n.Value)
	for i, child := range n.Content {
		isKey := n.Kind == yaml.MappingNode && i%2 == 0
		if fault := c.checkNode(child, isKey); fault != nil {
			return fault
		}
		isFlowValue := n.Kind == yaml.MappingNode && n.Style&yaml.FlowStyle != 0 && !isKey
		if isFlowValue && isPlain(child) && strings.HasSuffix(child.Value, ":") {
			return &yamlError{child.Line, "a value between braces ends with a colon; put it in quotes"}
		}
		if isKey && child.Tag == "!!merge" && !canMerge(resolve(n.Content[i+1])) {
			return &yamlError{child.Line, "the value of << must be a mapping or a list of mappings"}
		}
	}
	return nil
}

// canMerge reports whether n is a valid value for the merge key <<: a mapping, or a list of mappings.
func canMerge(n *yaml.Node) bool {
	if n.Kind == yaml.SequenceNode {
		return !slices.ContainsFunc(n.Content, func(item *yaml.Node) bool { return resolve(item).Kind != yaml.MappingNode })
	}
	return n.Kind == yaml.MappingNode
}

var (
	yamlTimestamp = regexp.MustCompile(`^(\d{4})-(\d\d?)-(\d\d?)(?:(?:[Tt]| +)(\d\d?):(\d\d):(\d\d)(?:\.\d*)?(?: *(?:Z|[-+](\d\d?)(?::\d\d)?))?)?$`)
	emptyNumber   = regexp.MustCompile(`^[-+]?0[bx]_+$`)
	notBase64     = regexp.MustCompile(`[^A-Za-z0-9+/]`)

	// scalarTags holds the values that the safe loader accepts for each tag of a scalar, other than a time or base64.
	scalarTags = map[string]*regexp.Regexp{
		"!!str": regexp.MustCompile(``), "!!null": regexp.MustCompile(``), "!!python/unicode": regexp.MustCompile(``),
		"!!bool":  regexp.MustCompile(`^(?i:yes|no|true|false|on|off)$`),
		"!!int":   regexp.MustCompile(`^\s*[-+]?(0b[01_]+|0x[\da-fA-F_]+|0o?[0-7_]*|[1-9][\d_]*(:[\d_]+)*)\s*$`),
		"!!float": regexp.MustCompile(`^(?i)\s*[-+]?(\.?inf|\.?nan|([\d_]+:)*([\d_]+\.?[\d_]*|\.[\d_]+)(e[-+]?\d+)?)\s*$`),
	}
	collectionTags = map[string]yaml.Kind{
		"!!map": yaml.MappingNode, "!!set": yaml.MappingNode,
		"!!seq": yaml.SequenceNode, "!!omap": yaml.SequenceNode, "!!pairs": yaml.SequenceNode,
	}
)

// valueFault says why PyYAML's safe loader refuses the node n, or returns "". It does not check n's children.
func valueFault(n *yaml.Node, isKey bool) string {
	switch {
	case isKey && resolve(n).Kind != yaml.ScalarNode:
		return `a mapping or list is used as a key, as in {{name}}; put it in quotes, or begin a template with "## template: jinja"`
	case n.Style&yaml.TaggedStyle != 0:
		if !fitsTag(n, isKey) {
			return "a value begins with !, but has no tag that fits it; put the value in quotes"
		}
	case !isPlain(n):
	case !isKey && (n.Value == "=" || n.Value == "<<"):
		return "a bare = or << is not text; put it in quotes"
	case emptyNumber.MatchString(n.Value), looksLikeTime(n.Value) && !isTime(n.Value):
		return "a value has the form of a date or number, but is not a valid one; put it in quotes"
	}
	return ""
}

// fitsTag reports whether PyYAML's safe loader knows the explicit tag of n, and accepts n's value for it.
func fitsTag(n *yaml.Node, isKey bool) bool {
	if n.Kind != yaml.ScalarNode {
		isPairs := n.Tag == "!!omap" || n.Tag == "!!pairs"
		isNoPair := func(item *yaml.Node) bool {
			return resolve(item).Kind != yaml.MappingNode || len(resolve(item).Content) != 2
		}
		return collectionTags[n.Tag] == n.Kind && !(isPairs && slices.ContainsFunc(n.Content, isNoPair))
	}
	switch n.Tag {
	case "!!merge", "!!value":
		return isKey
	case "!!timestamp":
		return isTime(n.Value)
	case "!!binary":
		// Python's base64 decoder skips ASCII characters outside its alphabet, but requires the padding.
		if strings.ContainsFunc(removeMarks.Replace(n.Value), func(r rune) bool { return r >= utf8.RuneSelf }) {
			return false
		}
		lastGroup := len(notBase64.ReplaceAllString(n.Value, "")) % 4 // characters in an incomplete group
		return lastGroup == 0 || (lastGroup > 1 && strings.Count(n.Value, "=") >= 4-lastGroup)
	}
	return scalarTags[n.Tag] != nil && scalarTags[n.Tag].MatchString(n.Value)
}

// looksLikeTime reports whether PyYAML takes a plain scalar for a date or a time. A date alone needs all its digits.
func looksLikeTime(text string) bool {
	return len(text) >= len(time.DateOnly) && yamlTimestamp.MatchString(text)
}

// isTime reports whether text is a YAML timestamp whose date, time and zone Python accepts.
func isTime(text string) bool {
	m := yamlTimestamp.FindStringSubmatch(text)
	if m == nil {
		return false
	}
	year, month, day := m[1], m[2], m[3]
	hour, minute, second := cmp.Or(m[4], "0"), cmp.Or(m[5], "0"), cmp.Or(m[6], "0")
	timestamp := fmt.Sprintf("%s-%s-%s %s:%s:%s", year, month, day, hour, minute, second)
	if _, err := time.Parse("2006-1-2 15:4:5", timestamp); err != nil {
		return false
	}
	zoneHours, _ := strconv.Atoi(m[7]) // 0 if there is no zone
	return year != "0000" && zoneHours < 24
}
