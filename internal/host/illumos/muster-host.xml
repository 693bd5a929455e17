<?xml version="1.0"?>
<!DOCTYPE service_bundle SYSTEM "/usr/share/lib/xml/dtd/service_bundle.dtd.1">
<!--
  muster-host on SmartOS. The platform's root is in memory. Persistent files are on
  the pool, and manifests in /opt/custom/smf are imported at every boot:

    mkdir -p /opt/custom/bin /opt/custom/smf
    cp muster-host /opt/custom/bin/
    /opt/custom/bin/muster-host register ...
    /opt/custom/bin/muster-host smf > /opt/custom/smf/muster-host.xml
    svccfg import /opt/custom/smf/muster-host.xml

  Without a credential the service ends in maintenance, and its log says so:
  svcs -xv muster-host.
-->
<service_bundle type="manifest" name="muster-host">
  <service name="site/muster-host" type="service" version="1">
    <create_default_instance enabled="true"/>
    <single_instance/>
    <dependency name="network" grouping="require_all" restart_on="none" type="service">
      <service_fmri value="svc:/milestone/network:default"/>
    </dependency>
    <dependency name="filesystem" grouping="require_all" restart_on="none" type="service">
      <service_fmri value="svc:/system/filesystem/local:default"/>
    </dependency>
    <exec_method type="method" name="start" exec="/opt/custom/bin/muster-host run" timeout_seconds="0">
      <method_context>
        <method_credential user="root" group="root"/>
        <method_environment>
          <envvar name="PATH" value="/usr/bin:/usr/sbin:/sbin:/smartdc/bin:/opt/local/bin:/opt/local/sbin"/>
        </method_environment>
      </method_context>
    </exec_method>
    <exec_method type="method" name="stop" exec=":kill" timeout_seconds="30"/>
    <property_group name="startd" type="framework">
      <propval name="duration" type="astring" value="child"/>
      <propval name="ignore_error" type="astring" value="core,signal"/>
    </property_group>
    <stability value="Evolving"/>
    <template>
      <common_name><loctext xml:lang="C">muster node agent</loctext></common_name>
    </template>
  </service>
</service_bundle>
