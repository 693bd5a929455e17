package planner_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

// ownerModule returns an each-node module that has the given resources, and a file of its own.
func ownerModule(name string, version int, resources ...string) string {
	own := fmt.Sprintf(`{file: {path: /etc/%s, content: "%d"}}`, name, version)
	text := strings.ReplaceAll(strings.Join(append(resources, own), ", "), "OWNER", name)
	return fmt.Sprintf(`{module: %s, version: %d, place: {each_node: true}, resources: [%s]}`, name, version, text)
}

func (f *fleet) expectEverywhere(name string, version int64) {
	f.t.Helper()
	for _, n := range f.nodes {
		if pl := f.on(name, n.ID); pl == nil || pl.Version != version {
			f.t.Fatalf("%s on %s is %+v, want version %d:\n%s", name, n.ID, pl, version, f.lastReport())
		}
	}
}

// convergeWithoutRefusal fails if any step refuses something, which would end a command that waits.
func (f *fleet) convergeWithoutRefusal() {
	f.t.Helper()
	for range 20 {
		f.advance(time.Minute)
		if len(f.report.Refused) > 0 {
			f.t.Fatalf("got a refusal, want none:\n%s", f.lastReport())
		}
	}
}

func TestResourcePassesBetweenModules(t *testing.T) {
	for kind, pair := range map[string][2]string{
		"file":    {`{file: {path: /etc/x, content: OWNER}}`, `{file: {path: /etc/y, content: OWNER}}`},
		"service": {`{service: {name: x, restart_on: ["file:/etc/OWNER"]}}`, `{service: {name: y, restart_on: ["file:/etc/OWNER"]}}`},
		"port": {`{container: {name: c-OWNER, image: "i:1", ports: [{host: 80, container: 80}]}}`,
			`{container: {name: c-OWNER, image: "i:1", ports: [{host: 81, container: 80}]}}`},
	} {
		x, y := pair[0], pair[1]
		for _, names := range [][2]string{{"a", "b"}, {"b", "a"}} {
			from, to := names[0], names[1]
			run := func(name string, test func(*fleet)) {
				t.Run(kind+"/"+from+" to "+to+"/"+name, func(t *testing.T) {
					f := newFleet(t)
					f.budget = api.DefaultBudget
					f.add("n1", 0, "")
					f.add("n2", 0, "")
					f.want(ownerModule(from, 1, x))
					f.want(ownerModule(to, 1, y))
					f.converge()
					test(f)
				})
			}
			run("hand over", func(f *fleet) {
				f.want(ownerModule(from, 2))
				f.want(ownerModule(to, 2, x))
				f.convergeWithoutRefusal()
				f.expectEverywhere(from, 2)
				f.expectEverywhere(to, 2)
			})
			run("new module", func(f *fleet) {
				f.want(ownerModule(from, 2))
				f.want(ownerModule("another", 1, x))
				f.convergeWithoutRefusal()
				f.expectEverywhere("another", 1)
			})
			run("swap", func(f *fleet) {
				f.want(ownerModule(from, 2, y))
				f.want(ownerModule(to, 2, x))
				if kind == "port" {
					f.converge()
					f.expectReport("would swap a port")
					return
				}
				f.convergeWithoutRefusal()
				f.expectEverywhere(from, 2)
				f.expectEverywhere(to, 2)
			})
			run("later fix", func(f *fleet) {
				f.want(ownerModule(to, 2, x))
				f.want(ownerModule(from, 2, x))
				f.converge()
				f.expectReport("refused: cannot update " + to)
				f.expectEverywhere(from, 2)
				f.want(ownerModule(from, 3))
				f.converge()
				f.expectEverywhere(to, 2)
			})
		}
	}
}

func TestFileIsNeverMissingWhileItChangesHands(t *testing.T) {
	const file = `{file: {path: /etc/x, template: OWNER}}`
	for _, names := range [][2]string{{"a", "b"}, {"b", "a"}} {
		from, to := names[0], names[1]
		t.Run(from+" to "+to, func(t *testing.T) {
			f := appFleet(t, 3, "", eachNode)
			f.want(ownerModule(from, 1, file))
			f.want(ownerModule(to, 1))
			f.converge()
			f.want(ownerModule(from, 2))
			f.want(strings.Replace(ownerModule(to, 2, file), "place:", "rollout: {min_healthy: 1m}, place:", 1))
			f.runFor(5*time.Minute, func() {
				for _, n := range f.nodes {
					if f.appliedFile(n.ID, "/etc/x") == "-" {
						t.Fatalf("%s lacks the file:\n%s", n.ID, f.lastReport())
					}
				}
			})
			f.expectEverywhere(from, 2)
			f.expectEverywhere(to, 2)
		})
	}
}

func TestFileStaysIfItsTakerIsRolledBack(t *testing.T) {
	for content, want := range map[string]string{"OWNER": "-|a|a", "same": "-|same|same"} {
		t.Run(content, func(t *testing.T) {
			file := "{file: {path: /etc/x, template: " + content + "}}"
			f := appFleet(t, 3, "", eachNode)
			f.want(ownerModule("a", 1, file))
			f.want(ownerModule("b", 1))
			f.converge()
			f.want(ownerModule("a", 2))
			f.want(ownerModule("b", 2, file, "{file: {path: /etc/y, template: bad}}"))
			f.runFor(15*time.Minute, f.crashesOn("b", "/etc/y", "bad"))
			f.expectFiles("/etc/x", want)
			f.expectReport("b was to take over file:/etc/x")
		})
	}
}

func TestFileStaysUntilANewModuleTakesItOver(t *testing.T) {
	for _, content := range []string{"OWNER", "same"} {
		t.Run(content, func(t *testing.T) {
			file := "{file: {path: /etc/x, template: " + content + "}}"
			f := appFleet(t, 3, "", eachNode)
			expectFile := func() {
				for _, n := range f.nodes {
					if f.appliedFile(n.ID, "/etc/x") == "-" {
						t.Fatalf("%s lacks the file:\n%s", n.ID, f.lastReport())
					}
				}
			}
			taker := func(version int, config string) string {
				text := ownerModule("b", version, file, "{file: {path: /etc/y, template: "+config+"}}")
				return strings.Replace(text, "place:", "rollout: {min_healthy: 1m}, place:", 1)
			}
			f.want(ownerModule("a", 1, file))
			f.converge()
			f.want(ownerModule("a", 2))
			f.want(taker(1, "bad"))
			f.runFor(15*time.Minute, f.crashesOn("b", "/etc/y", "bad"), expectFile)
			f.expectReport("until b takes that over")

			f.want(taker(2, "good"))
			f.runFor(15*time.Minute, f.crashesOn("b", "/etc/y", "bad"), expectFile)
			f.expectEverywhere("a", 2)
			f.expectEverywhere("b", 2)
		})
	}
}

func TestUnchangedFilesCanBeSwapped(t *testing.T) {
	const x, y = `{file: {path: /etc/x, template: x}}`, `{file: {path: /etc/y, template: y}}`
	f := appFleet(t, 3, "", eachNode)
	f.want(ownerModule("a", 1, x))
	f.want(ownerModule("b", 1, y))
	f.converge()
	f.want(ownerModule("a", 2, y))
	f.want(ownerModule("b", 2, x))
	f.runFor(5 * time.Minute)
	f.expectEverywhere("a", 2)
	f.expectEverywhere("b", 2)
}
