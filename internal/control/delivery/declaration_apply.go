package delivery

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// A Restriction marks the preview of a read-only caller, whose outcome must not depend on hidden fields.
type Restriction struct {
	// Warn receives a reason to refuse the subject, such as "node web1", that may not hold with the hidden fields.
	Warn func(subject, reason string)
}

// ApplyOwn gives node n the values and resources in want, with the checks of Declare. It keeps the parts that want
// omits. The caller must check the effect on placements with planning.ReviewChange.
//
// If restriction is not nil, t must be rolled back. The outcome then does not depend on the text of any stored field
// that a read-only caller may not see, and a declaration that differs only in such fields counts as unchanged.
func (s *Service) ApplyOwn(t *store.Tx, n api.Node, want api.NodeConfiguration, restriction *Restriction) error {
	restricted := restriction != nil
	prev, err := store.FindOwnDeclaration(t, n.ID)
	if err != nil {
		return err
	}
	current, err := s.OpenOwnInEffect(prev)
	isReadable := err == nil
	replacesAll := want.Values != nil && want.Resources != nil
	if !isReadable && !replacesAll {
		return err
	}
	if restricted {
		current = blueprint.OwnWithoutSecrets(current)
	}
	d := mergeOwn(current, want)
	if restricted {
		// The secrets that the submitted templates refer to can be checked only before those are hidden.
		if err := store.CheckSecretsExist(t, d.Secrets()); err != nil {
			return err
		}
		d = blueprint.OwnWithoutSecrets(d)
	}
	if isReadable && isSameOwn(current, d) {
		return nil // a declaration that an earlier version of muster has stored need not pass today's checks
	}
	if err := checkSecretValues(current, d, want.Values == nil); err != nil {
		return err
	}
	if d, err = validateOwn(d); err != nil {
		return err
	}
	if isReadable && isSameOwn(current, d) {
		return nil // they differed only until the names were normalized
	}
	if err := s.checkNotReverted(prev, n, d, restricted); err != nil {
		return err
	}
	detail, err := s.nodes.FindImageDetail(t, n)
	if err != nil {
		return err
	}
	if err := checkNodeImage(detail, "declare"); err != nil {
		return err
	}
	m, err := loadDeclarable(t, n.ID)
	if err != nil {
		return err
	}
	if err := checkOwn(t, m, prev, d, restriction); err != nil {
		return err
	}
	return t.PutOwnDeclaration(prev, d)
}

// mergeOwn returns the own declaration current with the parts that want gives. The hash of a secret, as an
// export has it, stands for the current secret.
func mergeOwn(current resource.Declaration, want api.NodeConfiguration) resource.Declaration {
	d := current
	if want.Values != nil {
		d.Values = want.Values
	}
	if want.Resources != nil {
		d.Resources, d.Confirm, d.Checks = want.Resources, want.Confirm, want.Checks
	}
	if d.Resources == nil {
		d.Resources = []resource.Resource{}
	}
	return d.Unredacted(&current)
}

// checkSecretValues refuses to replace current with d if a value stays although the secret file that used it is gone. A value
// is shown as a hash only while such a file uses it. Afterwards, a value that was kept because the operator omitted all
// values would be revealed, and a hash would be taken for the value itself.
func checkSecretValues(current, d resource.Declaration, valuesOmitted bool) error {
	shownBefore, shownAfter := current.Redacted(resource.AsHash).Values, d.Redacted(resource.AsHash).Values
	for _, name := range slices.Sorted(maps.Keys(d.Values)) {
		wasSecret := shownBefore[name] != current.Values[name]
		isSecret := shownAfter[name] != d.Values[name]
		isKept := valuesOmitted || d.Values[name] == shownBefore[name]
		if wasSecret && !isSecret && isKept {
			return api.Invalid("values", "%s is a secret of a file that no longer uses it; list the node's values without it, or give it a new value", name)
		}
	}
	return nil
}

// checkNotReverted returns a conflict if d is the declaration that the agent has reverted. Otherwise a CI
// job that submits the same files on every run would cut the node off each time.
func (s *Service) checkNotReverted(prev store.OwnDeclarationRow, n api.Node, d resource.Declaration, restricted bool) error {
	if !prev.Reverted {
		return nil
	}
	reverted, err := s.OpenOwn(prev)
	if err != nil {
		return nil // an unreadable declaration can only be replaced
	}
	hasHiddenFields := !isSameOwn(d, d.Redacted(resource.AsHidden))
	if restricted && hasHiddenFields {
		return nil // the correction may be in a hidden field
	}
	if !isSameOwn(reverted, d) {
		return nil
	}
	return api.Problemf(api.CodeConflict, "node %s has reverted this declaration, because it failed or was not confirmed; "+
		"correct or revert it, or try it again with muster %s", n.Title(), resource.RetryCommand(n.Ref()))
}

// isSameOwn reports whether two own declarations have the same content.
func isSameOwn(a, b resource.Declaration) bool {
	encode := func(d resource.Declaration) []byte {
		if len(d.Resources) == 0 {
			d.Resources = nil
		}
		text, _ := json.Marshal(d) // a declaration that was decoded can be encoded
		return text
	}
	return bytes.Equal(encode(a), encode(b))
}

// findUnusedValues is UnusedValues for the desired modules.
func findUnusedValues(from db.Querier, n api.Node, d resource.Declaration) ([]string, error) {
	if len(d.Values) == 0 {
		return nil, nil
	}
	desired, err := store.FindModules(from, store.DesiredModulesQuery)
	if err != nil {
		return nil, err
	}
	var modules []module.Module
	for _, v := range desired {
		modules = append(modules, *v.Document)
	}
	return UnusedValues(n.Name(), d, modules), nil
}

// UnusedValues returns a warning for each value in d, the own declaration of the named node, that none
// of the modules declares and none of the node's own templates uses. Such a value is probably misspelled.
func UnusedValues(node string, d resource.Declaration, modules []module.Module) (warnings []string) {
	usedByOwn := d.TemplateVariables()
	for _, name := range slices.Sorted(maps.Keys(d.Values)) {
		declares := func(m module.Module) bool {
			_, found := m.Values[name]
			return found
		}
		if !slices.Contains(usedByOwn, name) && !slices.ContainsFunc(modules, declares) {
			warnings = append(warnings, fmt.Sprintf("no module uses the value %s of node %s, so it has no effect; check its spelling", name, node))
		}
	}
	return warnings
}
