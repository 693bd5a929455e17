package jinja

import (
	"crypto/md5"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/base64"
	"encoding/hex"
	"hash"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// A filter computes a value from its input and its arguments.
type filter func(input any, c *call) any

// applyFilter applies the filter or test that c names.
func applyFilter(input any, c *call) any {
	if name, isTest := strings.CutPrefix(c.name, negatedPrefix); isTest {
		c.name = name
		return !applyTest(input, c)
	}
	if name, isTest := strings.CutPrefix(c.name, testPrefix); isTest {
		c.name = name
		return applyTest(input, c)
	}
	f, found := filters[c.name]
	if !found {
		fail("the filter %s is not supported; these are: %s", c.name, strings.Join(FilterNames(), ", "))
	}
	return c.run(func(c *call) any { return f(input, c) })
}

// FilterNames returns the sorted names of the supported filters.
func FilterNames() []string { return slices.Sorted(maps.Keys(filters)) }

// filters has Jinja's and Ansible's filters by name. It is set in init, because map refers to it.
var filters map[string]filter

func init() {
	filters = map[string]filter{
		"default":    withDefault,
		"d":          withDefault,
		"mandatory":  func(v any, _ *call) any { return defined(v) },
		"ternary":    ternary,
		"bool":       toBool,
		"int":        toInteger,
		"float":      toFloat,
		"string":     func(v any, _ *call) any { return text(v) },
		"safe":       func(v any, _ *call) any { return text(v) },
		"type_debug": pythonType,
		"round":      round,
		"abs": func(v any, _ *call) any {
			if number(v) < 0 {
				return arithmetic("-", 0, v)
			}
			return v
		},

		"lower":         onText(textMethods["lower"]),
		"upper":         onText(textMethods["upper"]),
		"capitalize":    onText(textMethods["capitalize"]),
		"trim":          onText(textMethods["strip"]),
		"replace":       onText(replace),
		"split":         onText(split),
		"title":         onText(title),
		"indent":        onText(indent),
		"comment":       onText(comment),
		"quote":         quoteForShell,
		"format":        onText(func(s string, c *call) any { return percentFormat(s, tupleOf(c.rest()...)) }),
		"basename":      onText(func(s string, _ *call) any { return s[strings.LastIndexByte(s, '/')+1:] }),
		"dirname":       onText(dirname),
		"regex_replace": onText(regexReplace),
		"regex_search":  onText(regexSearch),
		"b64encode":     onText(func(s string, _ *call) any { return base64.StdEncoding.EncodeToString([]byte(s)) }),
		"b64decode":     onText(decodeBase64),
		"hash":          onText(digest),
		"password_hash": onText(passwordHash),
		"to_json":       func(v any, c *call) any { return toJSON(v, c, nil, false) },
		"to_nice_json":  func(v any, c *call) any { return toJSON(v, c, 4, true) },
		"to_nice_yaml":  toYAML,

		"length":     length,
		"count":      length,
		"list":       func(v any, _ *call) any { return listOf(elements(v)) },
		"first":      func(v any, _ *call) any { return item(listOf(elements(v)), 0) },
		"last":       func(v any, _ *call) any { return item(listOf(elements(v)), -1) },
		"min":        func(v any, c *call) any { return extreme(v, c, slices.MinFunc) },
		"max":        func(v any, c *call) any { return extreme(v, c, slices.MaxFunc) },
		"reverse":    func(v any, _ *call) any { return slice(v, nil, nil, -1) },
		"items":      func(v any, _ *call) any { return dict(v).items() },
		"join":       join,
		"sum":        sum,
		"sort":       sortList,
		"dictsort":   sortDict,
		"shuffle":    shuffle,
		"unique":     unique,
		"flatten":    flatten,
		"map":        mapList,
		"select":     func(v any, c *call) any { return selectBy(v, nil, c, true) },
		"reject":     func(v any, c *call) any { return selectBy(v, nil, c, false) },
		"selectattr": func(v any, c *call) any { return selectBy(v, c.required("attribute"), c, true) },
		"rejectattr": func(v any, c *call) any { return selectBy(v, c.required("attribute"), c, false) },
		"difference": func(v any, c *call) any { return intersect(v, c.required("other"), false) },
		"intersect":  func(v any, c *call) any { return intersect(v, c.required("other"), true) },
		"union": func(v any, c *call) any {
			return distinct(append(elements(v), elements(c.required("other"))...), known)
		},
		"zip":        zip,
		"product":    product,
		"combine":    combine,
		"dict2items": dictToItems,
		"items2dict": itemsToDict,
	}
}

func onText(f func(string, *call) any) filter {
	return func(v any, c *call) any { return f(text(v), c) }
}

// optionalLate matches a late variable that a node can lack. For those, the control plane has a default filter too.
var optionalLate = regexp.MustCompile("^" + lateStart + `((?:node\.labels|values)\.[\w./-]+)` + lateEnd + "$")

func withDefault(v any, c *call) any {
	fallback, alsoIfEmpty := c.optional("default_value", ""), truth(c.optional("boolean", false))
	switch v := v.(type) {
	case undefined:
		return fallback
	case late, string:
		if match := optionalLate.FindStringSubmatch(fragment(v)); match != nil && !alsoIfEmpty {
			return late(match[1] + " | default " + strconv.Quote(text(fallback)))
		}
		if name, isLate := v.(late); isLate {
			failLate(string(name))
		}
	}
	if alsoIfEmpty && !truth(v) {
		return fallback
	}
	return v
}

func pythonType(v any, _ *call) any {
	switch known(v).(type) {
	case int:
		return "int"
	case float64:
		return "float"
	}
	return map[string]string{"null": "NoneType", "a boolean": "bool", "text": "str", "a list": "list", "a map": "dict"}[typeName(v)]
}

func ternary(v any, c *call) any {
	ifTrue, ifFalse, ifNull := c.required("true_val"), c.required("false_val"), c.optional("none_val", nil)
	switch {
	case v == nil && ifNull != nil:
		return ifNull
	case truth(v):
		return ifTrue
	}
	return ifFalse
}

func toBool(v any, _ *call) any {
	if s, isText := known(v).(string); isText {
		return slices.Contains([]string{"yes", "on", "true", "1"}, strings.ToLower(s))
	}
	return equal(v, true)
}

func toInteger(v any, c *call) any {
	fallback, base := c.optional("default", 0), integer(c.optional("base", 10))
	if i, isWhole := asInteger(known(v)); isWhole {
		return i
	}
	if s, isText := v.(string); isText {
		prefix := map[int]string{2: "0b", 8: "0o", 16: "0x"}[base]
		if i, err := strconv.ParseInt(strings.TrimPrefix(strings.TrimSpace(s), prefix), base, 64); err == nil {
			return int(i)
		}
	}
	if f, isNumber := parseFloat(v); isNumber {
		if math.Abs(f) >= math.MaxInt64 {
			fail("%s is too large for a whole number", text(v))
		}
		return int(f)
	}
	return fallback
}

func toFloat(v any, c *call) any {
	fallback := c.optional("default", 0.0)
	if f, isNumber := parseFloat(v); isNumber {
		return f
	}
	return fallback
}

var decimal = regexp.MustCompile(`^[-+]?[\d.][\d_.]*(?:[eE][-+]?\d+)?$`)

func parseFloat(v any) (float64, bool) {
	s, isText := known(v).(string)
	if !isText {
		return asNumber(v)
	}
	s = strings.TrimSpace(s)
	f, err := strconv.ParseFloat(strings.ReplaceAll(s, "_", ""), 64)
	return f, err == nil && decimal.MatchString(s)
}

func round(v any, c *call) any {
	digits, direction := integer(c.optional("precision", 0)), text(c.optional("method", "common"))
	scale := math.Pow10(digits)
	switch {
	case direction == "ceil":
		return math.Ceil(number(v)*scale) / scale
	case direction == "floor":
		return math.Floor(number(v)*scale) / scale
	case direction != "common" || digits < 0:
		fail("round takes a precision of 0 or more, and the method common, ceil or floor")
	}
	if i, isWhole := asInteger(v); isWhole {
		return i
	}
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(number(v), 'f', digits, 64), 64)
	return rounded
}

var word = regexp.MustCompile(`[^-\s({\[<]+`)

func title(s string, _ *call) any { return word.ReplaceAllStringFunc(s, capitalize) }

func indent(s string, c *call) any {
	width, first, blank := c.optional("width", 4), truth(c.optional("first", false)), truth(c.optional("blank", false))
	prefix, isText := width.(string)
	if !isText {
		prefix = strings.Repeat(" ", integer(width))
	}
	lines := splitLines(s + "\n")
	for i, line := range lines {
		isIndented := blank || line != ""
		if i == 0 {
			isIndented = first
		}
		if isIndented {
			lines[i] = prefix + line
		}
	}
	return strings.Join(lines, "\n")
}

// commentStyles has the first line, the start of each inner line, and the last line of each style of comment.
var commentStyles = map[string][3]string{
	"plain":  {"", "# ", ""},
	"erlang": {"", "% ", ""},
	"c":      {"", "// ", ""},
	"cblock": {"/*", " * ", " */"},
	"xml":    {"<!--", " - ", "-->"},
}

func comment(s string, c *call) any {
	style, found := commentStyles[text(c.optional("style", "plain"))]
	if !found {
		fail("comment has the styles plain, erlang, c, cblock and xml")
	}
	decoration := text(c.option("decoration", style[1]))
	emptyLine := strings.TrimRight(decoration, " ")
	beginning, end := text(c.option("beginning", style[0])), text(c.option("end", style[2]))
	prefix, prefixCount := text(c.option("prefix", emptyLine)), integer(c.option("prefix_count", 1))
	postfix, postfixCount := text(c.option("postfix", emptyLine)), integer(c.option("postfix_count", 1))

	var lines []string
	if beginning != "" {
		lines = append(lines, beginning)
	}
	if prefix == "\n" {
		lines = append(lines, make([]string, prefixCount)...)
	} else if prefix != "" {
		lines = append(lines, slices.Repeat([]string{prefix}, prefixCount)...)
	}
	body := decoration + strings.ReplaceAll(s, "\n", "\n"+decoration)
	lines = append(lines, strings.ReplaceAll(body, decoration+"\n", emptyLine+"\n"))
	lines = append(lines, slices.Repeat([]string{postfix}, postfixCount)...)
	if end != "" {
		lines = append(lines, end)
	}
	return strings.Join(lines, "\n")
}

var shellWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

func quoteForShell(v any, _ *call) any {
	s := output(known(v))
	if shellWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'"'"'`) + "'"
}

func dirname(s string, _ *call) any {
	directory := s[:strings.LastIndexByte(s, '/')+1]
	if trimmed := strings.TrimRight(directory, "/"); trimmed != "" {
		return trimmed
	}
	return directory
}

var unicodeClass = regexp.MustCompile(`\\[wWbB]`)

// pythonSyntax rewrites what RE2 spells differently. It leaves an escaped backslash or brace alone.
var pythonSyntax = strings.NewReplacer(`\\`, `\\`, `\{`, `\{`, `\Z`, `\z`, "{,", "{0,")

// compilePattern compiles a regular expression that will be applied to subject, and takes its options from c.
func compilePattern(pattern, subject string, c *call) *regexp.Regexp {
	flags := ""
	if truth(c.option("ignorecase", false)) {
		flags += "(?i)"
	}
	if truth(c.option("multiline", false)) {
		flags += "(?m)"
	} else if strings.Contains(pattern, "$") && strings.HasSuffix(subject, "\n") {
		fail("%s: in Python, $ also matches before a final line break, which is not supported; apply trim first", c.name)
	}
	isASCII := len(subject) == utf8.RuneCountInString(subject)
	if !isASCII && unicodeClass.MatchString(pattern) {
		fail(`%s: \w and \b are supported only on ASCII text`, c.name)
	}
	compiled, err := regexp.Compile(flags + pythonSyntax.Replace(pattern))
	if err != nil {
		fail("%s: %v", c.name, err)
	}
	return compiled
}

var replacementEscape = regexp.MustCompile(`(?s)\\g<\w+>|\\\d\d?|\\.|\$`)

func regexReplace(s string, c *call) any {
	pattern, replacement := text(c.required("pattern")), fragment(c.optional("replacement", ""))
	compiled := compilePattern(pattern, s, c)
	// Python also replaces an empty match that directly follows another match, and Go does not.
	hasLongMatch := strings.Join(compiled.FindAllString(s, -1), "") != ""
	if compiled.MatchString("") && hasLongMatch && !strings.HasPrefix(pattern, "^") {
		fail("regex_replace: %q also matches empty text; start it with ^, or write + in place of *", pattern)
	}
	return compiled.ReplaceAllString(s, replacementEscape.ReplaceAllStringFunc(replacement, func(escape string) string {
		group := func(name string) string {
			number, err := strconv.Atoi(name)
			isNumbered := err == nil && number <= compiled.NumSubexp()
			if !isNumbered && compiled.SubexpIndex(name) < 0 {
				fail("regex_replace: the pattern has no group %s", name)
			}
			return "${" + name + "}"
		}
		switch {
		case escape == "$":
			return "$$"
		case strings.HasPrefix(escape, `\g<`):
			return group(escape[3 : len(escape)-1])
		case '1' <= escape[1] && escape[1] <= '9':
			return group(escape[1:])
		}
		return strings.ReplaceAll(unescape(escape), "$", "$$")
	}))
}

func regexSearch(s string, c *call) any {
	match := compilePattern(text(c.required("regex")), s, c).FindStringSubmatch(s)
	groups := c.rest()
	if match == nil {
		return nil
	}
	if len(groups) == 0 {
		return match[0]
	}
	return listOf(mapped(groups, func(group any) string {
		for i := range match {
			if text(group) == `\`+strconv.Itoa(i) {
				return match[i]
			}
		}
		fail("regex_search: the pattern has no group with the number %s", repr(group))
		return ""
	}))
}

func decodeBase64(s string, _ *call) any {
	decoded, err := base64.StdEncoding.DecodeString(s)
	if err != nil {
		fail("b64decode: %v", err)
	}
	return string(decoded)
}

func digest(s string, c *call) any {
	algorithms := map[string]func() hash.Hash{"md5": md5.New, "sha1": sha1.New, "sha256": sha256.New, "sha512": sha512.New}
	newHash, found := algorithms[text(c.optional("hashtype", "sha1"))]
	if !found {
		fail("hash supports md5, sha1, sha256 and sha512")
	}
	h := newHash()
	h.Write([]byte(s))
	return hex.EncodeToString(h.Sum(nil))
}
