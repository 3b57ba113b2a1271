//! Regions that are determined by the country: their countries, by default and according to the operator.
//!
//! A data center is in such a region only because of its country, so nobody has to remember it for each new one. The
//! table `regions` of the inventory replaces the countries of a region. So a country can join or leave a region without
//! a new version of this program.

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_authority_api::schema::{EU, Facts, Label, REGION, Schema, is_country};

/// The 27 members of the European Union, ISO 3166-1 alpha-2.
const EU_COUNTRIES: [&str; 27] = [
    "AT", "BE", "BG", "CY", "CZ", "DE", "DK", "EE", "ES", "FI", "FR", "GR", "HR", "HU", "IE", "IT", "LT", "LU", "LV",
    "MT", "NL", "PL", "PT", "RO", "SE", "SI", "SK",
];

/// The countries of each region that is determined by the country.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegionCountries(BTreeMap<String, BTreeSet<String>>);

impl RegionCountries {
    /// The operator's lists, and the default lists for all other regions.
    ///
    /// # Errors
    /// The problem: a region that is not in the schema, or a country that does not exist.
    pub fn new(listed: BTreeMap<String, BTreeSet<String>>, schema: &Schema) -> Result<Self, String> {
        let known = match schema.labels().get(REGION) {
            Some(Label::Set(members)) => members.clone(),
            _ => BTreeSet::new(),
        };
        for (region, countries) in &listed {
            if !known.contains(region) {
                return Err(format!("regions: `{region}` is not a member of `{REGION}` in the schema"));
            }
            if let Some(code) = countries.iter().find(|code| !is_country(code)) {
                return Err(format!("regions: {region}: country `{code}` is not in ISO 3166-1 (two capitals)"));
            }
        }
        let union = EU_COUNTRIES.iter().map(|code| (*code).to_owned()).collect();
        let mut all = BTreeMap::from([(EU.to_owned(), union)]);
        all.retain(|region, _| known.contains(region));
        all.extend(listed);
        Ok(Self(all))
    }

    /// Adds the regions that are determined by the country to the properties of a data center or machine.
    ///
    /// # Errors
    /// A region in the properties that does not include the country.
    pub fn add_to(&self, facts: &mut Facts) -> Result<(), String> {
        for (region, countries) in &self.0 {
            let stated = facts.sets.get(REGION).is_some_and(|regions| regions.contains(region));
            match (countries.contains(&facts.country), stated) {
                (true, false) => drop(facts.sets.entry(REGION.to_owned()).or_default().insert(region.clone())),
                (false, true) => {
                    return Err(format!(
                        "`{REGION}: {region}`: {} is not one of that region's countries",
                        facts.country
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lists(lists: &[(&str, &[&str])]) -> BTreeMap<String, BTreeSet<String>> {
        let list = |(region, countries): &(&str, &[&str])| {
            ((*region).to_owned(), countries.iter().map(|code| (*code).to_owned()).collect())
        };
        lists.iter().map(list).collect()
    }

    fn regions(of: &RegionCountries, country: &str, stated: &[&str]) -> Result<Vec<String>, String> {
        let sets = BTreeMap::from([(REGION.to_owned(), stated.iter().map(|region| (*region).to_owned()).collect())]);
        let (country, data_center) = (country.to_owned(), "fra".parse().unwrap());
        let mut facts = Facts { country, data_center, values: BTreeMap::new(), sets };
        of.add_to(&mut facts)?;
        Ok(facts.sets.remove(REGION).unwrap().into_iter().collect())
    }

    #[test]
    fn eu_membership_follows_from_the_country_unless_overridden() {
        assert!(EU_COUNTRIES.iter().all(|code| is_country(code)));
        let usual = RegionCountries::new(BTreeMap::new(), &Schema::default()).unwrap();
        assert_eq!(regions(&usual, "DE", &["WEUR"]).unwrap(), ["EU", "WEUR"]);
        assert_eq!(regions(&usual, "DE", &["EU"]).unwrap(), ["EU"]);
        assert_eq!(regions(&usual, "CH", &["WEUR"]).unwrap(), ["WEUR"]);
        assert!(regions(&usual, "CH", &["EU"]).unwrap_err().contains("CH is not one of"));
    }

    #[test]
    fn a_country_leaves_a_region_and_another_region_gets_countries_without_a_new_version() {
        let schema = Schema::from_toml("[labels.region]\nmembers = [\"EU\", \"EEA\"]\n").unwrap();
        let said = lists(&[("EU", &["DE"]), ("EEA", &["DE", "NO"])]);
        let changed = RegionCountries::new(said, &schema).unwrap();
        assert_eq!(regions(&changed, "DE", &[]).unwrap(), ["EEA", "EU"]);
        assert_eq!(regions(&changed, "NO", &[]).unwrap(), ["EEA"]);
        assert!(regions(&changed, "FR", &[]).unwrap().is_empty());
    }

    #[test]
    fn unknown_regions_and_countries_are_refused_and_a_schema_without_the_union_has_none() {
        for (said, problem) in
            [(lists(&[("EEA", &["DE"])]), "`EEA` is not a member"), (lists(&[("EU", &["UK"])]), "`UK`")]
        {
            assert!(RegionCountries::new(said, &Schema::default()).unwrap_err().contains(problem));
        }
        let schema = Schema::from_toml("[labels.region]\nmembers = [\"NORTH\"]\n").unwrap();
        assert_eq!(RegionCountries::new(BTreeMap::new(), &schema).unwrap(), RegionCountries::default());
    }
}
