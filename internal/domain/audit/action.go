package audit

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
)

// An Effect says whether an audit action can take access away. After the database was restored to an
// earlier state, the actions that took access away since then must be repeated.
type Effect int

const (
	// Undeclared is the effect of an action that this version does not know. Treat it as the worst case.
	Undeclared Effect = iota
	// KeepsAccess is the effect of an action that takes no access away.
	KeepsAccess
	// RevokesAccess is the effect of an action that may take away access to a machine, a provider, a
	// secret or the audit log's events.
	RevokesAccess
	// RevokesCredential is like RevokesAccess, but the action may also end or restrict a credential of
	// the API, so cached credentials must be dropped.
	RevokesCredential
)

// ModuleEventPrefix is the prefix of the action names that modules define with their hooks.
const ModuleEventPrefix = "event_"

// declarations lists every audit action once, under its effect. Tests fail for an action that
// the control plane records and that is missing here, and for a revocation that package recovery
// cannot repeat.
var declarations = map[Effect]string{
	RevokesCredential: `
		revoke_key rotate_key logout change_operator remove_operator change_password reset_password
		disable delete factory_reset expunge decommission_node supersede take_over redeem rekeyed readmit
		cancel_setup setup_failed void expire expire_key
		retire_ca adopt_master_key enter_recovery revoke_again`,

	RevokesAccess: `
		revoke_token close_window set_booter_networks set_policy set_root_password clear_root_password
		remove_bmc set_ownership revoke_grant set_provider_roles set_secret secret_exposed revoke_accounts
		deny_replica master_key_exposed rotate_master_key revoke_member remove label`,

	KeepsAccess: `
		create_key create_operator login refused issue_ticket read_logs open_serial_console close_serial_console
		backup archive_audit reencrypt rotate_ca resume_from_recovery hold accept_rollback
		clock_doubted clock_trusted confirm_clock rewind_times recurring_patch_blocked
		allow_replica deliver_master_key replica_revoked add test redeliver skip_archived

		add_image remove_image add_package remove_package add_booter remove_booter second_dhcp_server deliver_root_password
		sight admit probe dismiss expire_probe set enroll decommission reactivate rescue_on rescue_off
		expire_rescue pin unpin join_nic expire_record assign_uuid

		issue_token open_window expire_window use_up_window take_slot share unshare
		expect change_expected remove_expected expected_matched
		register approve deliver announce survey approve_setup take permit_write permit_reboot setup_complete refresh
		expire_code expire_registration conflict reconnected session_lost evidence hardware_changed
		detect_conflict accept separate move_nic forget expire_conflict

		confirm quiesce quiesced resume resumed no_provision graceful_remove retired rebooted unrequested_reboot patched
		distrust_labels note rename reservoir fence override_budget acknowledge_foreign give_up_workloads keep_boot_records
		keep_drained request command command_void begin_order next_key sign_certificate outage_began outage_ended agent_rolled_back
		declare declare_failed apply_failed recurring_drift resource_given_up reverted remove_secret
		pause_config resume_config expire_pause
		add_provider remove_provider grant grant_live grant_revoked grant_failed
		firmware_warning set_firmware_minimum remove_firmware_minimum accept_difference withdraw_acceptance
		raised cleared acknowledged
		confirm_bmc accept_bmc_identity request_power power_succeeded power_failed expunged_seen_on
		issue_bmc_account rotate_bmc_password order_bmc_password bmc_password_changed bmc_account_failed bmc_account_removed
		claim drain_claim keep_claim release_claim break_claim expire_claim end_claim

		adopt_disk remove_disk keep_disk expunge_disk decommission_disk replace_disk cancel_replace_disk
		disk_replaced disk_missing disk_returned disk_failing disk_warning disk_recovered pool_degraded pool_recovered
		approve_erasure release_erasure start_erasure complete_erasure fail_erasure cancel_erasure
		abandon_erasure withdraw_erasure expire_erasure machine_erasure_due machine_erasure_ended
		register_erasure_key boot_to_erase refuse_erasure_boot

		request_burn_in start_burn_in pass_burn_in fail_burn_in interrupt_burn_in cancel_burn_in withdraw_burn_in
		expire_burn_in
		request_step begin_step reboot_step complete_step fail_step interrupt_step overdue_step cancel_step abandon_step
		withdraw_step expire_step

		add_module set_desired_version remove_module set_budget recurring_patch set_target planning prune_blueprints
		hook hook_done hook_failed placement_healthy placement_unhealthy placements_flapping
		warning_raised warning_cleared
		rollout_started rollout_forced abandon_data request_move request_restart stop_guest start_guest overdue

		set_quorum_policy announce_member update_peers propose_epoch commit_epoch abort_epoch catch_up close`,
}

// effects maps each declared action to its effect. It adds the actions that are named after the states
// of placements, migrations and rollouts.
var effects = func() map[string]Effect {
	all := map[string]Effect{}
	declare := func(action string, e Effect) {
		if all[action] != Undeclared {
			panic("the audit action " + action + " is declared twice")
		}
		all[action] = e
	}
	for e, actions := range declarations {
		for action := range strings.FieldsSeq(actions) {
			declare(action, e)
		}
	}
	for _, s := range api.PlacementStates {
		declare(string(s)+"_placement", KeepsAccess)
	}
	for _, s := range api.MigrationStates {
		declare("migration_"+string(s), KeepsAccess)
	}
	for _, s := range []api.RolloutState{api.RolloutProgressing, api.RolloutStalled, api.RolloutPaused,
		api.RolloutHalted, api.RolloutCompleted, api.RolloutRolledBack, api.RolloutSuperseded} {
		declare("rollout_"+string(s), KeepsAccess)
	}
	return all
}()

// EffectOf returns the declared effect of an action.
func EffectOf(action string) Effect {
	if strings.HasPrefix(action, ModuleEventPrefix) {
		return KeepsAccess
	}
	return effects[action]
}

// essential lists the actions that IsEssential accepts in addition to those that revoke a credential.
var essential = strings.Fields(`
	login resume_from_recovery remove_image remove_package
	revoke_token close_window remove_booter remove_bmc revoke_grant deny_replica`)

// IsEssential reports whether a person must be able to take an action when the disk is full: to log in, to
// shut someone out, or to make room.
func IsEssential(action string) bool {
	return EffectOf(action) == RevokesCredential || slices.Contains(essential, action)
}

// Actions returns the declared actions, sorted. It omits those that modules define.
func Actions() []string { return slices.Sorted(maps.Keys(effects)) }

// CheckKind returns a CodeInvalid problem for the request field unless the event kind has the form
// TYPE or TYPE.ACTION, where TYPE is one of the given subject types and ACTION is a known audit action.
func CheckKind(field, kind string, types []string) error {
	subjectType, action, hasAction := strings.Cut(kind, ".")
	if !slices.Contains(types, subjectType) {
		return api.Invalid(field, "%.70q is not a subject type; use TYPE or TYPE.ACTION, where TYPE is one of %s",
			subjectType, api.JoinList(types))
	}
	if hasAction && EffectOf(action) == Undeclared {
		return api.Invalid(field, "%.70q is not an action; similar ones: %s", action, api.ListSome(similarActions(action)))
	}
	return nil
}

// similarActions returns the actions that contain the given word in their name, or in the phrase that
// describes them in a machine's history. For example, "drain" finds quiesce. If none matches, it
// returns the actions that begin with the word's first letter.
func similarActions(word string) []string {
	similar := slices.DeleteFunc(Actions(), func(a string) bool { return !strings.Contains(a+" "+phrases[a], word) })
	if len(similar) > 0 {
		return similar
	}
	return slices.DeleteFunc(Actions(), func(a string) bool { return a[0] != word[0] })
}

// CheckKindPrefix is like CheckKind, but also accepts the beginning of an action.
func CheckKindPrefix(field, kind string, types []string) error {
	subjectType, prefix, _ := strings.Cut(kind, ".")
	if slices.ContainsFunc(append(Actions(), ModuleEventPrefix), func(a string) bool { return strings.HasPrefix(a, prefix) }) {
		kind = subjectType // some action has the prefix, so only the type is left to check
	}
	return CheckKind(field, kind, types)
}
