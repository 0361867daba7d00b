//! The certificate authority of a secret with hosts. It is valid only for those.
//!
//! Every node derives the same key and subject, so a guest goes on trusting it wherever it runs. Saved guests depend on
//! that: the derivation and the subject are a stored format.

use super::policy::bound_secrets;
use aws_lc_rs::agreement::{ECDH_P256, PrivateKey};
use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der};
use blixard_engine::keyring::Key;
use blixard_engine_services::secrets::KeyStore;
use blixard_engine_state::secret::Secret;
use blixard_engine_state::{Guest, State};
use blixard_gateway::protocol::Credentials;
use blixard_text::Refusal;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints,
};

pub(super) struct Authority {
    /// Their validity has no practical bounds, because the clock of a resumed guest may be far off.
    params: CertificateParams,
    key: KeyPair,
}

impl Authority {
    pub(super) async fn of(keys: &KeyStore, secret: &Secret) -> Result<Authority, Refusal> {
        let key_id = secret.authority_key.as_deref().unwrap_or_default();
        let ring = keys.ring_with(key_id).await?;
        let Some(cluster_key) = ring.get(key_id) else {
            return Err(Refusal::fault(format!(
                "no node has the cluster key of secret '{}'; set it again",
                secret.name
            )));
        };
        let key = derive_key_pair(cluster_key, &format!("gateway authority {}", secret.id))?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("Blixard gateway {} {key_id}", secret.id));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let all_addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: secret.hosts.iter().map(|host| GeneralSubtree::DnsName(host.name.clone())).collect(),
            excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
        });
        Ok(Authority { params, key })
    }

    pub(super) fn issue(self, host: &str) -> Result<Credentials, Refusal> {
        let mut params = CertificateParams::new([host.to_owned()]).map_err(failed)?;
        params.distinguished_name.remove(DnType::CommonName);
        params.distinguished_name.push(DnType::OrganizationName, "Blixard gateway");
        // Python verifies strictly, and needs these.
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.signed_by(&key, &Issuer::new(self.params, self.key)).map_err(failed)?;
        Ok(Credentials(certificate.pem() + &key.serialize_pem()))
    }
}

/// A P-256 key that depends only on the cluster key and the purpose.
pub fn derive_key_pair(cluster_key: &Key, purpose: &str) -> Result<KeyPair, Refusal> {
    // Only this type takes a bare scalar. The PKCS #8 of a signing key is the same.
    let key = PrivateKey::from_private_key(&ECDH_P256, &cluster_key.derive(purpose)).map_err(failed)?;
    let key: Pkcs8V1Der<'_> = key.as_der().map_err(failed)?;
    KeyPair::try_from(key.as_ref()).map_err(failed)
}

/// The PEM of all that a guest must trust.
pub(crate) async fn certificates(keys: Option<&KeyStore>, state: &State, guest: Guest) -> Result<String, Refusal> {
    let mut text = String::new();
    for secret in bound_secrets(state, guest) {
        let keys = keys.ok_or_else(|| Refusal::fault("this node has no key store"))?;
        let Authority { params, key } = Authority::of(keys, &secret).await?;
        text += &params.self_signed(&key).map_err(failed)?.pem();
    }
    Ok(text)
}

fn failed(error: impl std::fmt::Display) -> Refusal {
    Refusal::fault(format!("cannot make a certificate: {error}"))
}
