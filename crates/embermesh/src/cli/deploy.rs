//! Options of `embermesh deploy`.

use clap::Args;

use super::action::SettingsArgs;
use super::values::ActionName;

const DEPLOY_EXAMPLES: &str = "\
One container of the new revision is started while the old revision serves. If its code does not
load, nothing changes. Otherwise that container takes the first call. Settings that are not given
stay as they are, as with `action update`.

Examples:
  embermesh deploy hello.py
  embermesh deploy ./cart --name shop/cart --install --secret DB_PASSWORD
  embermesh deploy . --watch";

#[derive(Debug, Clone, Args)]
#[command(after_help = DEPLOY_EXAMPLES, mut_arg("sequence", |arg| arg.hide(true)))]
pub(crate) struct DeployArgs {
    /// The code, as for `action create`
    #[arg(value_name = "FILE|FOLDER")]
    pub(crate) file: String,

    /// The action [default: the name of the file or folder]
    #[arg(short, long)]
    pub(crate) name: Option<ActionName>,

    /// Deploy again after each save, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,

    /// Add the modules of the folder's requirements.txt or package.json, with your pip or npm
    #[arg(long, conflicts_with = "image")]
    pub(crate) install: bool,

    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
}
