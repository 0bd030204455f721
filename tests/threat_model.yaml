# The tests for each section of .github/THREAT-MODEL.md. Paths are relative to this directory.

A worker's ISO is stolen:
  - lab/security/test_stolen.py::test_a_stolen_iso_gives_the_access_of_one_worker_until_it_is_denied
  - unit/builder/artifacts/test_node.py::test_a_worker_has_no_long_lived_secret
  - unit/builder/checks/test_secret_placement.py::test_finished_artifacts_contain_exactly_the_allowed_secrets
  - integration/builder/test_overlays.py::test_a_denied_machines_certificate_is_worth_nothing
  - integration/kubernetes/test_controller.py::test_a_machine_that_was_rekeyed_loses_its_old_token
  - integration/kubernetes/test_controller.py::test_install_by_ends_tokens_but_not_renewals
  - integration/kubernetes/test_controller.py::test_expired_and_deleted_tokens_are_useless
  - integration/install/test_catch_up.py::test_only_a_valid_token_gets_a_workers_files_before_its_kubelet_starts

An admission is abused:
  - integration/content_service/test_content.py::test_a_rejected_worker_learns_whether_it_needs_a_newer_iso
  - integration/kubernetes/test_controller.py::test_an_admission_ends_and_is_only_for_workers
  - integration/kubernetes/test_controller.py::test_an_admitted_worker_joins_once_with_its_expired_token
  - integration/kubernetes/test_controller.py::test_admission_never_restores_a_denied_or_replaced_token

Control plane media are stolen:
  - unit/builder/checks/test_secret_placement.py::test_the_table_never_allows_keys_of_the_build_host
  - integration/builder/test_artifacts.py::test_machines_have_only_their_own_secrets
  - integration/builder/test_artifacts.py::test_load_balancers_have_no_cluster_key_and_etcd_machines_no_token
  - integration/security/test_lost_iso.py::test_each_secret_file_is_attacked_here_or_listed_for_the_operator
  - integration/security/test_lost_iso.py::test_no_generated_secret_of_a_lost_iso_works_afterwards
  - integration/security/test_lost_iso.py::test_machines_that_stay_in_the_cluster_keep_no_secret_of_their_lost_isos
  - integration/content_service/test_machine_access.py::test_the_certificate_of_a_revoked_iso_gets_nothing_even_during_an_update
  - integration/security/test_replaced_keys.py::test_a_rollback_in_any_round_keeps_the_new_keys_and_serves_workers_both_bundles
  - integration/security/test_replaced_keys.py::test_a_backup_gets_only_the_current_key_and_retired_keys_still_open_older_ones

An ISO with a passphrase is stolen:
  - integration/install/test_iso_passphrase.py::test_an_iso_with_a_passphrase_has_no_plain_secret
  - integration/install/test_iso_passphrase.py::test_only_equal_inputs_share_any_random_bytes
  - integration/install/test_iso_passphrase.py::test_no_machine_may_have_these_secrets
  - integration/install/test_iso_passphrase.py::test_the_installer_asks_until_the_passphrase_is_right

A machine's disk is stolen:
  - integration/install/test_machine.py::test_a_machine_that_does_not_match_is_refused_and_not_changed
  - unit/builder/render/test_objects.py::test_encryption_at_rest
  - integration/security/test_encryption_on_machine.py::test_the_encryption_key_can_be_replaced_without_losing_secrets

An encrypted disk is stolen:
  - lab/disks/test_encryption.py::test_only_the_tpm_and_the_recovery_key_open_the_disk
  - integration/install/test_iso_passphrase.py::test_rekey_replaces_the_passphrase_and_keeps_recovery_keys_readable
  - unit/agent/install/checks/test_preflight.py::test_disk_encryption_refuses_a_new_machine_without_dm_crypt
  - unit/installer/test_old_data.py::test_overwriting_is_repeated_after_a_power_cut

An administrator's kubeconfig is stolen:
  - integration/updates/test_running_cluster.py::test_apply_on_one_control_plane_revokes_a_stolen_kubeconfig
  - integration/updates/test_running_cluster.py::test_a_stale_control_plane_takes_no_image_from_a_revoked_kubeconfig
  - integration/security/test_rotation_access.py::test_a_kubeconfig_works_at_every_moment_and_the_stolen_one_does_not
  - unit/builder/credentials/test_store.py::test_an_administrator_who_returns_gets_a_new_key

An update bundle or a backup is found or changed:
  - integration/content_service/test_content.py::test_only_one_key_opens_the_files_of_a_machine
  - integration/content_service/test_content.py::test_changed_and_foreign_files_are_refused
  - integration/etcd/test_etcd_healing.py::test_a_backup_replaces_a_working_cluster_and_that_can_be_undone

A site reads or changes the blobs that it shares with other sites:
  - integration/updates/test_update_directory.py::test_twenty_sites_need_one_copy_of_the_software_and_nothing_else_is_a_blob
  - integration/updates/test_update_directory.py::test_two_sites_refuse_each_others_bundle
  - integration/updates/test_update_directory.py::test_each_bad_blob_is_named_before_any_upload
  - integration/updates/test_update_directory.py::test_a_forged_manifest_cannot_make_the_plugin_upload_another_file
  - integration/updates/test_update_directory.py::test_a_link_on_the_media_cannot_make_the_plugin_upload_another_file

The backup target or its key is compromised:
  - integration/backup/test_backup_target.py::test_a_bucket_loses_nothing_to_faults_or_to_a_new_cluster
  - integration/backup/test_volume_copies.py::test_damage_is_repaired_and_only_unhealed_copies_become_inconsistent
  - integration/backup/test_volume_copies.py::test_another_installation_and_an_earlier_key_write_nothing
  - unit/builder/render/test_backup_target.py::test_only_machines_with_backups_get_the_client_and_the_password

A site is restored from a hostile target:
  - unit/agent/restore/test_site.py::test_a_backup_of_etcd_needs_a_trusted_key_and_its_generation
  - unit/agent/restore/test_site.py::test_images_with_a_retired_key_need_an_answer
  - unit/agent/backup/test_choice.py::test_a_retired_key_needs_more_than_yes
  - unit/agent/restore/test_site.py::test_a_copy_that_may_not_be_the_newest_needs_an_answer
  - integration/backup/test_site_restore.py::test_only_the_machines_own_index_and_intact_blobs_are_accepted
  - integration/install/test_catch_up.py::test_a_control_plane_of_an_abandoned_cluster_catches_up_even_after_it_has_lost_etcd
  - unit/agent/helpers/test_cluster_guard.py::test_a_worker_leaves_only_a_cluster_that_a_site_restore_has_replaced

An endorsement is abused:
  - integration/security/test_endorsements.py::test_the_root_verifies_real_servers_and_authenticates_no_client
  - integration/security/test_endorsements.py::test_a_stolen_ca_key_serves_only_the_clusters_names

An attacker is on the machines' network:
  - integration/builder/test_overlays.py::test_etcd_turns_away_who_has_no_certificate
  - integration/builder/test_overlays.py::test_strangers_may_ask_for_health_alone
  - lab/install/test_scenarios.py::test_kubectl_reaches_kubelets_with_verification
  - integration/builder/test_overlays.py::test_haproxy_finds_the_live_api_server
  - lab/security/test_stolen.py::test_a_stolen_iso_gives_the_access_of_one_worker_until_it_is_denied

An attacker uses IPv6:
  - integration/network/test_policy_guard.py::test_link_local_packets_and_pings_do_not_bypass_the_enforcer
  - integration/network/test_policy_guard.py::test_a_pod_cannot_forge_its_source_address
  - unit/builder/clusterfile/test_ipv6_rules.py::test_addresses_are_canonical_in_all_files

An attacker has a certificate from the company's CA:
  - integration/kubernetes/test_settings.py::test_the_companys_ca_vouches_only_for_the_public_name
  - unit/builder/clusterfile/test_public_certificate.py::test_only_control_planes_get_the_key

A client attacks the content service:
  - integration/content_service/test_machine_access.py::test_digests_and_token_ids_give_no_access
  - integration/content_service/test_machine_access.py::test_a_machine_gets_nothing_of_the_update_that_denies_it
  - integration/content_service/test_machine_access.py::test_old_thin_media_work_unless_the_token_was_replaced
  - integration/content_service/test_content_server.py::test_only_machines_get_download_slots_and_each_gets_two
  - integration/content_service/test_content.py::test_requests_need_the_right_certificate
  - integration/content_service/test_content.py::test_a_machine_gets_only_its_own_files_and_reports_only_for_itself
  - integration/content_service/test_content.py::test_of_its_own_blobs_a_control_plane_publishes_only_intact_parts_for_all_pools
  - unit/agent/update/machine/test_follower.py::test_an_old_order_to_roll_back_does_not_run_after_a_reboot
  - integration/content_service/test_content.py::test_administrators_are_refused_without_an_api_server
  - integration/images/test_served_images.py::test_only_the_nodes_of_its_pools_get_a_limited_image
  - integration/content_service/test_content_server.py::test_a_revocation_ends_the_rights_of_an_open_connection
  - integration/content_service/test_kept_connections.py::test_a_denial_ends_the_rights_of_a_kept_connection
  - integration/content_service/test_kept_connections.py::test_each_side_ends_a_connection_whose_certificate_has_expired
  - integration/content_service/test_kept_connections.py::test_kept_connections_are_limited
  - integration/content_service/test_content_server.py::test_one_address_gets_64_connections
  - integration/content_service/test_content_server.py::test_anonymous_connections_give_way_to_a_node
  - integration/content_service/test_content_server.py::test_silent_clients_do_not_delay_others
  - integration/content_service/test_content_server.py::test_an_untrusted_client_cannot_send_slowly
  - integration/content_service/test_content_server.py::test_an_untrusted_request_has_a_size_limit

A client reads public images:
  - integration/images/test_oci_artifacts.py::test_nothing_else_becomes_public
  - integration/images/test_oci_artifacts.py::test_a_rollback_publishes_no_private_entry
  - integration/images/test_oci_artifacts.py::test_anonymous_downloads_are_limited

A client attacks the metrics:
  - unit/agent/metrics/test_server.py::test_only_authorized_requests_for_metrics_reach_a_daemon
  - unit/agent/metrics/test_server.py::test_silent_and_huge_requests_do_not_lock_prometheus_out
  - unit/agent/metrics/test_access.py::test_a_permission_lasts_five_minutes_or_an_hour_without_the_api
  - unit/builder/render/test_monitoring.py::test_only_machines_without_a_kubelet_get_a_certificate_and_only_as_servers

An attacker reads or forges forwarded logs:
  - integration/monitoring/test_send_logs.py::test_a_wrong_certificate_is_refused_and_the_logs_wait
  - integration/monitoring/test_send_logs.py::test_messages_arrive_whole_and_cannot_pose_as_audit_events

An attacker answers a network boot:
  - lab/install/test_network_boot.py::test_ipxe_installs_a_server_and_then_starts_its_disk

A pod is compromised:
  - integration/builder/test_overlays.py::test_a_pod_that_would_be_the_node_is_refused
  - unit/builder/render/test_objects.py::test_kube_system_allows_privileged_pods
  - lab/machines/test_machines.py::test_resource_limits_of_pods_are_enforced
  - lab/machines/test_machines.py::test_containers_run_with_an_apparmor_profile

A tenant targets the control planes:
  - integration/security/test_placement.py::test_the_scheduler_keeps_tolerating_pods_off_control_planes
  - integration/security/test_placement.py::test_a_user_cannot_bypass_the_scheduler
  - integration/security/test_placement.py::test_a_user_cannot_select_a_control_plane_for_a_volume

A user abuses the kubectl plug-in:
  - integration/commands/test_kubectl_plugin.py::test_an_editor_of_a_namespace_gets_nothing
  - integration/commands/test_kubectl_plugin.py::test_root_on_a_control_plane_needs_no_kubeconfig

A read-only kubeconfig is abused:
  - integration/security/test_read_only_access.py::test_a_colleague_reads_the_status_and_nothing_else
  - integration/security/test_read_only_access.py::test_a_revoked_kubeconfig_stays_revoked_if_the_name_is_granted_again
  - integration/security/test_read_only_access.py::test_problems_have_their_exit_codes_but_no_reasons
  - integration/security/test_read_only_access.py::test_an_old_or_forged_status_is_never_shown
  - integration/security/test_read_only_access.py::test_a_jump_of_the_revision_revokes_but_ordinary_writes_do_not

A tenant attacks the backup of volumes:
  - integration/backup/test_volume_copies.py::test_a_hostile_tenant_stops_only_its_own_copies
  - unit/agent/volume_service/test_backup_command_output.py::test_anything_else_is_refused
  - unit/protocol/backups/test_claims.py::test_an_unusable_command_is_named
  - integration/backup/test_volume_copies.py::test_a_slow_namespace_stops_neither_other_namespaces_nor_a_command
  - integration/backup/test_volume_transport.py::test_a_large_claim_leaves_room_for_a_small_one

A tenant attacks a restore:
  - unit/agent/restore/test_application.py::test_only_the_operator_brings_back_access_that_may_have_been_revoked
  - integration/backup/test_restore_claim.py::test_a_restore_stops_and_starts_the_workloads_after_a_confirmation
  - integration/backup/test_restore_claim.py::test_an_interrupted_restore_can_be_given_up_or_finished

A worker attacks the backup of volumes:
  - integration/backup/test_volume_transport.py::test_a_node_can_only_add_to_its_own_repository
  - integration/backup/test_volume_transport.py::test_a_node_cannot_name_a_copy_that_it_has_not_written
  - integration/backup/test_volume_copies.py::test_forged_snapshots_are_neither_restored_nor_kept

A tenant attacks the node through its volume:
  - integration/backup/test_volume_transport.py::test_restic_sees_only_the_volume
  - integration/backup/test_volume_transport.py::test_a_forged_snapshot_writes_nothing_outside_of_the_volume
  - unit/agent/volume_service/test_consistent_read.py::test_a_link_in_place_of_a_directory_leads_nowhere
  - unit/agent/volumes/test_tar_stream.py::test_a_pod_that_swaps_entries_for_links_gets_no_file_of_the_node
  - unit/agent/volumes/test_tar_stream.py::test_dangerous_entries_are_left_out
  - unit/agent/volumes/test_tar_stream.py::test_nothing_is_written_through_a_link
  - unit/agent/volume_service/test_holds.py::test_a_tenant_cannot_direct_a_restore_out_of_its_volume
  - unit/agent/volume_service/test_holds.py::test_a_tenant_cannot_redirect_the_replaced_data
  - unit/agent/volume_service/test_holds.py::test_a_copy_cannot_fill_the_disk
  - unit/agent/volumes/test_set_aside.py::test_the_pods_of_a_mount_point_cannot_redirect_the_deletion
  - unit/agent/volumes/test_set_aside.py::test_data_returns_only_to_a_claim_with_its_name_and_survives_an_interruption

A tenant escalates through Helm:
  - integration/applications/test_chart_installer.py::test_an_editor_of_release_records_does_not_gain_the_rights_of_helm
  - integration/applications/test_chart_installer.py::test_only_administrators_write_the_records_of_a_managed_release
  - integration/applications/test_chart_installer.py::test_a_record_from_before_the_first_installation_is_never_used
  - integration/applications/test_chart_installer.py::test_a_record_that_appears_before_the_binding_is_in_force_is_never_used
  - integration/applications/test_chart_installer.py::test_helm_does_not_run_without_the_policy

A tenant interferes with removals:
  - integration/applications/test_object_record.py::test_a_tenants_owner_references_block_nothing_and_keep_no_permission
  - integration/applications/test_chart_installer.py::test_an_upgrade_deletes_nothing_that_holds_data
  - unit/agent/update/command/claims/test_volume_plan.py::test_a_revocation_does_not_wait_for_a_copy
  - unit/agent/update/command/claims/test_volume_plan.py::test_a_key_rotation_ends_before_the_copy

A user attacks the controller:
  - integration/security/test_own_objects.py::test_no_request_of_another_user_changes_a_config_map_of_nodebake
  - integration/kubernetes/test_controller.py::test_a_damaged_inventory_is_replaced
  - integration/kubernetes/test_controller.py::test_a_request_that_fails_does_not_delay_others
  - integration/kubernetes/test_controller.py::test_a_node_that_a_webhook_refuses_does_not_delay_other_nodes
  - integration/kubernetes/test_controller.py::test_reverted_changes_are_repeated_less_and_less_often

A low-privilege client floods the API:
  - integration/security/test_limits_on_machine.py::test_a_token_cannot_store_large_objects
  - integration/security/test_limits_on_machine.py::test_a_machine_cannot_store_large_objects
  - integration/security/test_limits_on_machine.py::test_size_limits_hold_for_patches_and_server_side_apply
  - integration/security/test_limits_on_machine.py::test_a_machine_writes_events_only_at_a_limited_rate
  - integration/security/test_limits_on_machine.py::test_the_number_of_events_is_limited_in_the_other_api_group
  - integration/security/test_limits_on_machine.py::test_a_machine_cannot_make_its_objects_undeletable
  - integration/security/test_limits_on_machine.py::test_a_machine_cannot_create_pods
  - integration/security/test_limits_on_machine.py::test_a_machine_cannot_create_resource_slices
  - integration/security/test_limits_on_machine.py::test_the_number_of_certificate_requests_is_limited
  - integration/etcd/test_etcd_on_machine.py::test_a_full_database_accepts_writes_after_repair
  - integration/security/test_limits_on_machine.py::test_reads_of_secrets_are_logged_for_everybody
  - integration/security/test_limits_on_machine.py::test_rejected_requests_do_not_flush_the_second_log

A daemon is compromised:
  - integration/builder/test_overlays.py::test_exposure
  - integration/builder/test_overlays.py::test_keys_come_from_root
  - unit/agent/update/machine/test_prepare.py::test_the_content_store_gets_links_to_verified_images_only
  - unit/agent/update/machine/test_prepare.py::test_the_content_service_cannot_redirect_a_link
  - lab/install/test_scenarios.py::test_all_findings_of_the_cis_benchmark_are_explained

A node is compromised:
  - lab/security/test_stolen.py::test_a_stolen_iso_gives_the_access_of_one_worker_until_it_is_denied
  - integration/kubernetes/test_controller.py::test_certificate_requests_that_differ_from_the_inventory_are_denied
  - integration/kubernetes/test_controller.py::test_role_and_storage_labels_are_set_and_removed

A client attacks support archives:
  - integration/commands/test_cluster_diagnose.py::test_a_machine_sends_only_its_own_archive_and_reads_none

An attacker is at a machine's console:
  - lab/install/test_installer.py::test_wiping_and_reinstalling_survive_power_cuts

The operating system is changed:
  - unit/installer/test_seed.py::test_a_changed_file_is_refused
  - unit/protocol/artifacts/test_manifest.py::test_no_kind_stands_in_for_another
  - unit/installer/test_seed.py::test_only_the_intact_tarball_of_this_machine_is_accepted
  - unit/agent/update/machine/test_os_trial.py::test_a_slot_that_reads_back_wrong_is_not_started
  - integration/builder/test_handover.py::test_verify_refuses_every_changed_or_unlisted_file

A mirror or registry is malicious:
  - unit/builder/commands/test_patching.py::test_no_checksum_comes_over_plain_http
  - unit/builder/sources/test_charts.py::test_a_chart_that_is_published_again_does_not_replace_the_locked_one
  - unit/builder/sources/test_charts.py::test_a_tag_that_moves_does_not_replace_the_locked_image
  - integration/security/test_hostile.py::test_any_release_archive_is_unpacked_safely
  - integration/security/test_hostile.py::test_any_documents_from_a_registry
  - integration/security/test_hostile.py::test_an_endless_download_is_stopped
  - integration/security/test_hostile.py::test_a_password_is_never_sent_in_the_clear
  - unit/builder/sources/http/test_credentials.py::test_a_mirror_does_not_get_upstreams_password
  - unit/builder/sources/http/test_credentials.py::test_a_mirror_of_the_token_service_gets_no_password
  - unit/builder/sources/http/test_credentials.py::test_a_login_does_not_follow_a_redirect
  - integration/dependencies/test_debian.py::test_apt_uses_the_proxy_mirror_ca_and_login_of_the_build_host
  - unit/builder/sources/http/test_credentials.py::test_another_host_cannot_request_the_password_after_a_redirect
  - unit/builder/sources/http/test_download.py::test_a_file_with_a_wrong_digest_is_kept_apart_and_not_requested_again
  - unit/builder/sources/test_checksums.py::test_the_lock_file_and_upstreams_checksum_must_agree
  - integration/install/test_fetch.py::test_a_wrong_payload_is_an_error_and_removed
  - integration/dependencies/test_debian.py::test_versions_are_not_chosen_without_a_security_index
  - integration/dependencies/test_debian.py::test_an_expired_index_stops_only_a_request_for_fixes
  - integration/dependencies/test_debian.py::test_an_index_signed_with_an_unknown_key_is_refused

A chart or manifest is malicious:
  - integration/security/test_hostile_charts.py::test_an_image_that_a_chart_looks_up_is_refused_without_its_name
  - integration/security/test_hostile_charts.py::test_only_the_isolated_rendering_is_recorded
  - integration/security/test_hostile_charts.py::test_errors_omit_what_a_chart_has_looked_up
  - integration/security/test_hostile_charts.py::test_warnings_omit_what_a_chart_has_looked_up
  - integration/security/test_hostile_charts.py::test_no_object_reaches_the_proxy_for_nodes
  - integration/security/test_hostile_charts.py::test_the_server_resolves_no_address_of_a_node
  - integration/security/test_hostile_charts.py::test_schemas_and_dependencies_reach_no_file_or_server
  - integration/applications/test_chart_checks.py::test_a_valid_site_passes_with_its_settings_and_no_server_is_called
  - unit/builder/clusterfile/test_manifest_folders.py::test_a_supplier_cannot_redirect_a_path_of_the_cluster_file
  - unit/builder/formats/test_helm.py::test_a_link_cannot_add_a_file_of_the_site
  - unit/builder/formats/test_unsafe_charts.py::test_a_link_must_not_leave_an_archive
  - unit/builder/site/test_secret_files.py::test_git_runs_no_command_of_a_suppliers_repository
  - unit/builder/sources/http/test_known_hosts.py::test_an_unknown_registry_is_not_even_looked_up

A signed image or chart is replaced:
  - integration/images/test_oci_artifacts.py::test_a_release_needs_the_signature_of_its_chart
  - integration/images/test_oci_artifacts.py::test_a_registry_cannot_serve_another_signed_chart
  - integration/images/test_oci_artifacts.py::test_a_wrong_or_missing_signature_stops_the_build
  - integration/images/test_oci_artifacts.py::test_the_signature_of_another_digest_is_refused
  - integration/images/test_oci_artifacts.py::test_an_archive_cannot_replace_a_signed_image
  - integration/images/test_oci_artifacts.py::test_an_attestation_is_not_a_signature

An image archive is malicious:
  - unit/protocol/images/test_image_archive.py::test_a_false_digest_is_refused
  - integration/images/test_oci_artifacts.py::test_an_archive_cannot_replace_a_pinned_image
  - unit/builder/sources/test_images.py::test_an_unsuitable_archive_is_refused
  - unit/builder/sources/test_images.py::test_two_images_with_the_same_name_are_refused
  - integration/images/test_served_images.py::test_the_same_archives_are_baked_and_added
  - integration/images/test_served_images.py::test_a_baked_image_is_neither_replaced_nor_removed

A model's directory is malicious:
  - unit/builder/sources/test_folder_images.py::test_an_unsuitable_directory_is_refused
  - unit/builder/sources/test_folder_images.py::test_a_directory_with_secrets_is_refused
  - unit/builder/sources/test_folder_images.py::test_a_wrong_entry_gets_one_error
  - unit/builder/sources/test_folder_images.py::test_each_large_file_gets_a_layer_and_small_files_come_last

An export is modified in transit:
  - unit/builder/commands/test_export.py::test_a_changed_truncated_or_extended_file_is_refused
  - unit/builder/commands/test_export.py::test_a_file_that_changes_after_its_verification_is_refused
  - unit/builder/commands/test_export.py::test_an_import_trusts_only_what_the_exporting_host_has_verified
  - unit/builder/commands/test_export.py::test_a_wrong_piece_is_named_and_its_list_is_not_trusted
  - unit/builder/commands/test_export.py::test_an_older_export_needs_permission

Media are modified in transit:
  - integration/builder/test_handover.py::test_the_reviewer_finds_each_manipulation
  - integration/install/test_first_boot.py::test_a_changed_byte_is_found
  - integration/install/test_first_boot.py::test_a_forged_signature_is_refused
  - integration/content_service/test_content.py::test_a_volume_that_the_cluster_has_not_signed_stores_nothing
  - integration/content_service/test_content.py::test_the_volume_of_an_earlier_build_displaces_no_payload
A receipt is forged:
  - unit/builder/site/test_forged_receipts.py::test_no_credential_and_no_generation_changes
  - unit/builder/site/test_forged_receipts.py::test_a_lowered_base_makes_no_revoked_credential_valid
  - unit/builder/site/test_forged_receipts.py::test_neither_base_permits_a_downgrade
  - unit/builder/site/test_receipts.py::test_a_forged_order_does_not_block_the_next_receipt
  - integration/updates/test_bundle_route.py::test_a_forged_receipt_destroys_no_bundle
  - integration/install/test_machine.py::test_node_files_cannot_be_written_through_links
  - integration/install/test_machine.py::test_a_decompression_bomb_does_not_fill_the_disk
  - unit/builder/artifacts/test_trust.py::test_swapped_payload_and_node_tarball_change_nothing
  - integration/install/test_machine.py::test_a_trusted_key_is_accepted
  - integration/builder/test_handover.py::test_verify_refuses_every_changed_or_unlisted_file
  - integration/builder/test_handover.py::test_verify_accepts_an_accompanying_list_only_with_the_clusters_signature
  - unit/builder/artifacts/test_trust.py::test_a_seed_signed_with_another_key_is_refused
  - unit/builder/artifacts/test_trust.py::test_first_boot_refuses_an_artifact_with_an_untrusted_key
  - lab/security/test_trust.py::test_a_system_with_the_clusters_key_refuses_foreign_media

Another user is on the build host:
  - unit/builder/credentials/test_store.py::test_the_store_is_private_with_any_umask
  - unit/builder/credentials/test_store.py::test_a_store_that_others_can_read_is_refused
  - unit/builder/credentials/test_encryption.py::test_the_encrypted_file_contains_no_plain_secret
  - unit/builder/credentials/test_encryption.py::test_only_the_key_opens_the_encrypted_store
  - integration/sites/test_site_key.py::test_a_new_host_needs_a_clone_and_the_key
  - integration/security/test_secrecy.py::test_only_the_artifacts_contain_secrets
  - integration/security/test_secrecy.py::test_proc_shows_no_secret

Files in `build/` are changed:
  - integration/builder/test_dodo.py::test_a_changed_record_is_replaced_and_not_used
  - unit/builder/sources/test_charts.py::test_a_writer_of_the_cache_cannot_vouch_for_a_chart
  - unit/builder/artifacts/test_layers.py::test_a_damaged_layer_is_packed_again
  - unit/builder/artifacts/test_layers.py::test_a_forged_note_does_not_select_another_layer
  - unit/builder/artifacts/test_layers.py::test_a_replaced_program_does_not_select_its_cached_layer
  - unit/builder/artifacts/test_shared_os_image.py::test_only_an_intact_image_of_this_user_with_the_same_inputs_is_shared
  - integration/applications/test_kept_checks.py::test_other_permissions_programs_code_or_keys_check_again
  - integration/builder/test_dodo.py::test_a_changed_payload_is_not_used_for_machines
  - integration/builder/test_handover.py::test_a_file_that_was_changed_after_its_build_is_not_signed
  - integration/builder/test_handover.py::test_a_receipt_for_other_inputs_is_not_accepted
  - integration/builder/test_handover.py::test_a_receipt_for_other_outputs_of_earlier_steps_is_not_accepted
  - integration/dependencies/test_debian.py::test_unpacked_files_are_removed_after_use
  - integration/dependencies/test_debian.py::test_the_index_and_settings_of_an_earlier_run_are_not_used
  - unit/builder/sources/test_binaries.py::test_changed_sources_in_gos_module_cache_are_not_compiled
  - unit/builder/sources/http/test_download.py::test_the_cache_rejects_damaged_files

A workload attacks the host of a rehearsal:
  - unit/builder/lab/test_devices.py::test_only_harmless_devices_can_be_opened
  - unit/builder/lab/test_miniature.py::test_the_sites_logins_stay_out
  - unit/builder/site/test_earlier.py::test_the_repositorys_configuration_runs_no_command

The cluster file is malicious:
  - integration/sites/test_stored_files.py::test_a_stored_file_serves_only_its_own_setting
  - integration/sites/test_stored_files.py::test_another_download_host_gets_no_stored_password
  - unit/builder/clusterfile/test_base_file.py::test_a_base_must_be_a_file
  - integration/security/test_hostile_clusterfile.py::test_any_text_in_a_field
  - integration/security/test_hostile_clusterfile.py::test_any_text_without_quotes
  - integration/security/test_hostile_clusterfile.py::test_templates_quote_text_that_no_rule_has_checked
  - unit/builder/clusterfile/test_schema.py::test_a_cluster_cannot_have_the_name_of_a_folder_of_build
  - unit/builder/clusterfile/test_schema.py::test_an_error_in_a_node
  - unit/builder/clusterfile/test_validation.py::test_any_bytes_are_a_cluster_or_a_bake_error
  - integration/security/test_hostile.py::test_any_manifest

The secret store is forged or reverted:
  - unit/builder/site/test_ownership.py::test_a_forged_store_stops_the_build
  - unit/builder/site/test_ownership.py::test_a_reverted_store_stops_the_build
  - unit/builder/site/test_ownership.py::test_a_forged_archive_writes_no_file_outside_the_store

The history is reverted, or a clone is out of date:
  - integration/updates/test_history_simulation.py::test_the_cluster_only_fast_forwards_and_removes_only_with_approval
  - unit/builder/site/test_history.py::test_an_edited_history_is_refused
  - unit/builder/site/test_ownership.py::test_deleting_the_history_disables_no_guard

The lock file is changed:
  - unit/builder/sources/test_binaries.py::test_the_lock_file_cannot_replace_a_released_program
  - unit/builder/sources/test_binaries.py::test_the_lock_file_cannot_replace_a_compiled_program
  - unit/builder/sources/test_releases.py::test_the_first_download_locks_an_image_without_a_pin
  - unit/builder/sources/test_releases.py::test_definitions_are_pinned_or_locked
  - unit/builder/sources/test_charts.py::test_the_lock_file_cannot_replace_a_chart
  - unit/builder/sources/test_charts.py::test_the_lock_file_cannot_name_an_image_of_another_repository
  - integration/dependencies/test_debian.py::test_a_forged_lock_is_refused_although_the_cache_has_its_files
  - unit/builder/artifacts/test_layers.py::test_only_the_same_files_and_tools_give_a_cached_layer
  - integration/builder/test_os_image.py::test_the_lock_file_cannot_replace_a_payloads_libraries
  - unit/builder/site/test_history.py::test_a_downgrade_needs_the_name_of_its_package

Old installation media are used:
  - integration/install/test_machine.py::test_a_machine_that_does_not_match_is_refused_and_not_changed
  - integration/install/test_machine.py::test_an_installed_machine_ignores_isos
  - lab/machines/test_machines.py::test_an_installed_machine_ignores_foreign_media_when_it_reboots
  - unit/agent/install/logins/test_accounts.py::test_an_old_iso_grants_only_what_the_cluster_still_has
  - lab/install/test_old_iso.py::test_a_server_from_an_expired_iso_is_current_before_its_node_appears
  - unit/builder/artifacts/test_trust.py::test_a_seed_of_another_machine_is_refused
  - unit/builder/artifacts/test_trust.py::test_a_seed_is_valid_from_the_build_until_install_by
  - integration/kubernetes/test_controller.py::test_a_controller_with_an_older_artifact_uses_the_newer_inventory
  - integration/updates/test_fork.py::test_a_control_plane_with_a_fork_neither_serves_nor_publishes
  - integration/updates/test_fork.py::test_revocations_outlast_old_files_together_with_an_old_backup
  - integration/install/test_catch_up.py::test_a_control_plane_with_retired_keys_catches_up_before_it_serves
  - integration/install/test_catch_up.py::test_a_control_plane_with_retired_cas_says_what_to_do_until_an_update_repairs_it

A clock is wrong:
  - integration/install/test_machine.py::test_a_machine_that_does_not_match_is_refused_and_not_changed
  - lab/install/test_machines_begin.py::test_the_clock_is_set_and_swap_is_turned_off
  - integration/commands/test_nodebake.py::test_status_reports_a_clock_that_is_behind
  - integration/kubernetes/test_api_servers.py::test_a_clock_that_differs_is_a_warning

The wrong media are used:
  - lab/install/test_scenarios.py::test_a_machine_with_another_machines_iso_is_refused
  - integration/install/test_machine.py::test_an_installed_machine_ignores_isos
  - lab/updates/test_apply.py::test_a_later_artifact_is_applied_to_running_machines
  - integration/install/test_machine.py::test_a_machine_that_does_not_match_is_refused_and_not_changed
  - integration/install/test_first_boot.py::test_only_the_payload_of_the_same_build_belongs_to_a_thin_tarball

An ISO boots on a machine with data:
  - unit/installer/test_policy.py::test_no_pair_of_disks_loses_data_without_permission
  - unit/installer/test_policy.py::test_a_doubtful_choice_is_refused
  - unit/installer/test_dialogue.py::test_only_a_disk_that_is_named_twice_in_a_row_is_wiped
  - unit/installer/test_dialogue.py::test_a_confirmation_lapses_if_another_disk_gets_the_name
  - unit/installer/test_seed.py::test_another_machine_or_time_is_refused

The wrong machine or disk is retired:
  - unit/agent/cli/test_retire.py::test_etcd_must_work_without_the_member
  - unit/agent/cli/test_retire.py::test_only_the_machines_own_disks_are_chosen
  - unit/agent/cli/test_retire.py::test_a_container_never_erases_disks
  - unit/agent/cli/test_retire.py::test_files_are_erased_but_not_through_mounts_or_links

A control plane's disk damages stored images:
  - integration/content_service/test_content.py::test_a_damaged_blob_is_copied_again
  - integration/content_service/test_content.py::test_a_damaged_blob_without_a_copy_is_reported
  - integration/content_service/test_content.py::test_a_damaged_index_loses_no_image
  - integration/content_service/test_content.py::test_no_blob_is_deleted_after_both_copies_of_the_index_are_lost

An etcd member has no data:
  - unit/agent/etcd/member/test_simulation.py::test_no_history_breaks_an_invariant
  - integration/etcd/test_etcd_healing.py::test_a_wrong_founding_stops_at_the_first_contact
  - integration/etcd/test_etcd_healing.py::test_a_kubelet_prevents_an_empty_cluster_even_after_it_is_off
  - integration/etcd/test_etcd_member.py::test_answers_of_other_clusters_are_rejected
  - unit/agent/helpers/test_cluster_guard.py::test_a_worker_only_works_for_the_cluster_that_it_has_joined

A reinstalled site starts without its data:
  - lab/updates/test_year.py::test_a_site_with_a_database_goes_through_a_year
  - integration/backup/test_first_start.py::test_earlier_backups_keep_the_applications_back_until_the_operator_starts_over
  - integration/backup/test_first_start.py::test_only_pods_with_claims_wait_for_a_silent_target_and_they_start_when_it_answers
  - integration/backup/test_first_start.py::test_a_workers_disk_keeps_the_applications_back_without_a_target
  - integration/backup/test_first_start.py::test_an_empty_target_lets_the_applications_start_and_a_running_cluster_never_waits

An operator recovers etcd at the wrong moment:
  - integration/etcd/test_etcd_healing.py::test_a_majority_keeps_its_data_after_a_recovery_on_a_member_that_was_cut_off
  - integration/etcd/test_etcd_healing.py::test_a_lost_majority_waits_for_an_operator_who_is_offered_the_newest_data
  - integration/etcd/test_etcd_healing.py::test_a_disk_with_newer_data_is_kept_when_it_returns_after_a_recovery
